"""Tells the operator the plan of a deletion, the steps around its obstacles, and what is left."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from hashlib import blake2b
from shlex import join, quote
from typing import TypeVar

from rucio.db.sqla.constants import ReplicaState

from nsync.common.wording import counted, size
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Constituent, Did
from nsync.errors import some_of
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.status import twins
from nsync.rucio_bridge.withdrawal import deletion_plan, stored_files, withdrawing
from nsync.rucio_bridge.withdrawal.deleting import DeletedFiles
from nsync.rucio_bridge.withdrawal.deletion_plan import DeletionChoice, DeletionPlan
from nsync.rucio_bridge.withdrawal.stored_files import DidRule
from nsync.rucio_bridge.withdrawal.transfers import Transfer
from nsync.store import withdrawn
from nsync.store.inheritance import children_by_parent, reached_from

ANY_RSE = "YOUR_RSE"
"""Stands in a step where only the operator can choose. A wrong RSE could expose private files."""

T = TypeVar("T")


# ---- the plan


def plan_lines(plan: DeletionPlan) -> Iterator[str]:
    """Yields all that the deletion does. The long lists come first, so that the sums stand next to
    the question."""
    for did in sorted(plan.choice.going):
        yield f"to delete: {did}"
    for did in sorted(plan.leaving - plan.choice.going):
        yield f"to leave the shared namespace, but not to delete: {did}"
    for rule in plan.rules:
        yield f"rule to end: {rule.id} of {rule.account}, for {rule.did}"
    for transfer in plan.transfers:
        yield f"transfer that may still write a file: {destination(transfer)}"
    yield f"leaving the shared namespace: {counted(len(plan.leaving), 'DID')}"
    for account, rules in _grouped((rule.account, rule) for rule in plan.rules):
        yield f"to end: {counted(len(rules), 'rule')} of the account {account}"
    for rse, sizes in _grouped((replica.rse.name, replica.bytes) for replica in plan.replicas):
        yield f"to delete at {rse}: {counted(len(sizes), 'replica')}, {size(sum(sizes))}"


def plan_warnings(plan: DeletionPlan) -> Iterator[str]:
    """Yields what the deletion leaves, and whom else it concerns."""
    for did, reason in sorted(plan.choice.spared.items()):
        advice = "" if reason in (deletion_plan.NOT_OWN, deletion_plan.TWIN) else "; to delete it, name it too"
        yield f"{did} is not deleted, since it {reason}{advice}"
    for did in plan.affected:
        yield f"{did} loses some of these files; they are deleted even if another member uses them"
    if plan.elsewhere:
        yield f"there may also be copies at {', '.join(plan.elsewhere)}; only the operators there can delete them"
    yield from _hindrances(plan.kept_by, plan.undeletable)


def failure(plan: DeletionPlan, deleted: DeletedFiles) -> str:
    """Says why the deletion is incomplete; empty if the reaper gets all, and nothing can return."""
    lines = [*_left_to_do(plan, deleted), *_left_to_check(deleted.transfers)]
    return "the withdrawal is in effect, but the deletion is incomplete: " + "\n".join(lines) if lines else ""


def destination(transfer: Transfer) -> str:
    """Names the file that a transfer writes, and the job by which FTS knows it."""
    return f"{transfer.url} at {transfer.rse} (job {transfer.job or 'unknown'} of {transfer.server})"


def _left_to_check(transfers: Collection[Transfer]) -> Iterator[str]:
    if transfers:
        yield (
            "nsync cannot tell whether FTS cancels these transfers, or has done so. When their jobs have ended and the"
            " reaper has run, check each destination, and delete the file if it is there:"
        )
        yield from (f"  {destination(transfer)}" for transfer in transfers)


def _left_to_do(plan: DeletionPlan, deleted: DeletedFiles) -> list[str]:
    if not (deleted.stopped or deleted.remaining or deleted.undeletable):
        return []
    causes = list(_hindrances(deleted.kept_by, deleted.undeletable))
    if deleted.expired:
        causes.append(f"wait until Rucio's judge has ended these rules with transfers: {', '.join(deleted.expired)}")
    if deleted.stopped:
        causes = [f"it has stopped, since {deleted.stopped}"]
    elif not causes:
        causes = [f"content or replicas were added after you had confirmed: {_some(deleted.remaining)}"]
    # The reaper takes a dataset out of its containers with its first file, so that must be named.
    parents = deletion_plan.above(deleted.remaining, plan.choice.links).difference(deleted.remaining)
    begun = parents & deletion_plan.above(deleted.marked, plan.choice.links) & plan.choice.going
    again = _command("nsync did withdraw --delete-files", plan.choice.named | begun)
    lines = [
        f"{'; '.join(causes)}.",
        f"Replicas are already marked for deletion, of: {_some(deleted.marked) or 'no file'}. To continue, run:",
        f"    {again}",
    ]
    if spared := deleted.newly_spared:
        lines += [f"That leaves out {_some(spared)}. To delete these too, run:", f"    {_command(again, spared)}"]
    return lines


def _hindrances(kept_by: Collection[str], undeletable: dict[str, str]) -> Iterator[str]:
    if kept_by:
        yield (
            f"these rules keep some of the files: {', '.join(kept_by)} (if a rule is locked, unlock it; if you have "
            "just detached the files, wait for Rucio's judge; if 'nsync did kept' lists them, run 'nsync did release "
            "--last-copies'; if a rule is new, repeat this command)"
        )
    for rse, reason in undeletable.items():
        yield f"Rucio cannot delete the files at {rse}, since {reason}"


# ---- a refusal


def refusal(tx: RucioTransaction, choice: DeletionChoice, reason: str) -> str:
    """Names the obstacles, the plain withdrawal, and the steps to a deletion."""
    causes = [f"{did} is PUBLIC in this Rucio" for did in choice.public]
    causes += [f"{need.did} {need.reason}" for need in choice.obstacles]
    lines = [f"nothing is withdrawn or deleted by this command, since {some_of(causes, 10)}."]
    command = join(["nsync", "did", "withdraw", *([f"--reason={reason}"] if reason else [])])
    own = [did for did in choice.named if tx.charter.is_home(tx.me, did.scope)]
    if known := [did for did in own if withdrawing.is_known(tx, did)]:
        lines += ["To withdraw it now, without deleting, run:", f"    {_command(f'{command} --with-content', known)}"]

    whole = _with_archives(tx, choice)
    steps = [
        *_suspending(whole),
        *_protecting(tx, whole),
        *_unpacking(tx, choice, whole),
        *_detaching(tx, choice, whole),
    ]
    if secret := withdrawn.among(tx.connection, _to_unpack(choice, whole)):
        lines += [
            f"The steps below would store the withdrawn {_some(sorted(secret))} again. If that must be deleted too, "
            "skip the steps, and add it to this command instead."
        ]
    holders = tx.rows.read_states({need.holder for need in whole.obstacles})
    if public := sorted(did for did, state in holders.items() if state.opendata == fields.PUBLIC):
        lines += [f"The steps below take content out of the PUBLIC {_some(public)}, whose readers lose it."]
    if steps:
        lines += ["To prepare the deletion, run these steps to their end, and tell the owners of the collections:"]
        lines += [" &&\n".join(f"    {step}" for step in steps)]
    wait = ", when Rucio's judge has run (about a minute)" if any(_rules_above(tx, whole)) else ""
    lines += [f"Then delete{wait}:", f"    {_command(f'{command} --delete-files', whole.named)}"]
    return "\n".join(lines)


def _with_archives(tx: RucioTransaction, choice: DeletionChoice) -> DeletionChoice:
    """Names the archives in the way too, since no member can be taken out of one."""
    while archives := {need.holder for need in choice.obstacles if need.link == Constituent(need.holder, need.did)}:
        choice = deletion_plan.choose(tx, choice.named | archives)
    return choice


def _suspending(whole: DeletionChoice) -> Iterator[str]:
    for did in whole.public:
        yield _command("rucio opendata did update --state suspended", [did])


def _rules_above(tx: RucioTransaction, whole: DeletionChoice) -> Iterator[tuple[Did, DidRule]]:
    """Yields each DID that must be detached, with each rule that it loses by that."""
    for need in whole.obstacles:
        if isinstance(need.link, Attachment):
            holders = [need.holder, *tx.rows.ancestors_of([need.holder])]
            yield from ((need.did, rule) for rule in stored_files.rules_of(tx, holders))


def _protecting(tx: RucioTransaction, whole: DeletionChoice) -> Iterator[str]:
    """Repeats these rules, or the reaper could take what the deletion will spare."""
    rules = {(did, rule.copies, rule.expression) for did, rule in _rules_above(tx, whole)}
    rules -= {(rule.did, rule.copies, rule.expression) for rule in stored_files.rules_of(tx, whole.named)}
    members = {link.child for link in whole.links if isinstance(link, Constituent)}
    packed = members - stored_files.safely_stored(tx, members)  # Rucio would put their rules on the archive
    for did, copies, expression in sorted(rules):
        if did not in packed:
            yield _command(f"rucio rule add --copies {copies} --rses {quote(expression)} --grouping NONE", [did])


def _other_members(choice: DeletionChoice, whole: DeletionChoice, dids: Collection[Did]) -> set[Did]:
    """Returns what the operator has not meant to delete of the archives among `dids`."""
    added = whole.named - choice.named
    members = children_by_parent(
        link for link in whole.links if isinstance(link, Constituent) and link.archive in added
    )
    return reached_from(dids, members) - choice.going - whole.named


def _to_unpack(choice: DeletionChoice, whole: DeletionChoice) -> set[Did]:
    members = _other_members(choice, whole, whole.named) & whole.going
    return members.union(need.holder for need in whole.obstacles if isinstance(need.link, Constituent))


def _unpacking(tx: RucioTransaction, choice: DeletionChoice, whole: DeletionChoice) -> Iterator[str]:
    """Stores the members that must outlive their archives. `rucio upload` cannot do that at the RSE
    of the archive."""
    members = _to_unpack(choice, whole)
    folder = f"unpacked.{blake2b(repr(sorted(members)).encode(), digest_size=4).hexdigest()}"
    for scope, files in _grouped((member.scope, member) for member in members):
        rse = _rse_for(tx, files, deletion_plan.above(files, whole.links) & whole.named)
        paths = {f"{folder}/{scope}/{file.name.partition('/')[0]}" for file in files}
        yield _command(f"nsync download --allow-suspended --dir {folder}", files)
        yield _command(f"nsync upload --rse {rse} --create {scope}:{folder}", paths)
        yield f"rm -r {folder}"


def _rse_for(tx: RucioTransaction, files: Collection[Did], archives: Collection[Did]) -> str:
    """Returns a disk that has all these archives, and can take the files."""
    stored = [replica for replica in stored_files.replicas_of(tx, archives) if replica.is_own]
    busy = {
        replica.rse.name for replica in stored_files.replicas_of(tx, files) if replica.state != ReplicaState.AVAILABLE
    }
    for name, replicas in _grouped((replica.rse.name, replica) for replica in stored):
        is_disk = ("rse_type", "TAPE") not in replicas[0].rse.columns
        if is_disk and name not in busy and len(replicas) == len({replica.did for replica in stored}):
            return name
    return ANY_RSE


def _detaching(tx: RucioTransaction, choice: DeletionChoice, whole: DeletionChoice) -> Iterator[str]:
    """Detaches from the collections that stay. An archive's other members take its place."""
    children = children_by_parent(need.link for need in whole.obstacles if isinstance(need.link, Attachment))
    for parent, state in sorted(tx.rows.read_states(children).items()):
        members = {
            did for did in _other_members(choice, whole, children[parent]) if Attachment(parent, did) not in whole.links
        }
        if state.closed:
            yield _command("rucio did update --open", [parent])
        if members := members - withdrawn.among(tx.connection, members) - twins.among(tx, members):
            yield _command(_command("rucio did content add --to-did", [parent]), members)
        yield _command(_command("rucio did content remove --from-did", [parent]), children[parent])
        if state.closed:
            yield _command("rucio did update --close", [parent])


def _command(beginning: str, arguments: Iterable[object]) -> str:
    return f"{beginning} {join(sorted(map(str, arguments)))}"


def _some(dids: Iterable[Did]) -> str:
    return some_of(list(map(str, dids)))


def _grouped(pairs: Iterable[tuple[str, T]]) -> list[tuple[str, list[T]]]:
    groups: dict[str, list[T]] = {}
    for name, value in pairs:
        groups.setdefault(name, []).append(value)
    return sorted(groups.items())
