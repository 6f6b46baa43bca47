"""Checks that enough organisations hold each own public dataset: `[nsync] copies_min`.

A dataset is *orphaned* if its home has left, or has been silent for too long. Then each
organisation that holds some of it checks it instead of the home.

The node has counted before. This check reads the results, and names the first few datasets.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from itertools import islice
from shlex import quote
from typing import Optional

from nsync.common.wording import copies_of, counted
from nsync.core.namespace import holds
from nsync.instance.checks import NAMED_MAX, Fault, Subject
from nsync.instance.config import PublicSettings
from nsync.rucio_bridge.copies import holders
from nsync.rucio_bridge.copies import tables as copies
from nsync.rucio_bridge.copies.reasons import CACHE, REASONS, SAME_ADDRESS
from nsync.rucio_bridge.copies.tables import Holding, PublicDataset
from nsync.rucio_bridge.storage import settings as storage_settings
from nsync.store import comparisons
from nsync.store.logs.branches import Branches
from nsync.store.peers import freshness
from nsync.store.peers.freshness import LEFT

ORPHAN_COPIES_MIN = 2
"""How many copies an orphaned dataset should have if `copies_min` is not set."""

_STEPS = {
    holds.UNLOCKED: "add a rule or a mirror there to protect them",
    holds.UNCONFIRMED: "run 'nsync did confirm' there to look for them",
}
"""The remedies for the reasons that have one."""


def too_few(subject: Subject) -> Iterator[Fault]:
    """Finds the own and the orphaned datasets that fewer organisations hold than `copies_min`."""
    yield from _too_few_own(subject)
    if subject.settings.copies_min:
        yield from _too_few_orphaned(subject, subject.settings.copies_min)
    elif not subject.has_left:
        yield from _without_a_copy(subject)


def _without_a_copy(subject: Subject) -> Iterator[Fault]:
    """Finds the own datasets that have replicas, of which none counts as a copy. Other checks
    report missing and unconfirmed replicas."""
    datasets = (
        dataset
        for dataset in copies.each(subject.connection, home=subject.settings.me.organisation, fewer_than=1)
        if not dataset.is_due and _reasons(dataset) - {"", None, holds.UNCONFIRMED}
    )
    for dataset in _without_lost(subject, islice(datasets, NAMED_MAX), comparisons.WITHOUT_BYTES):
        advice = f"To do: {_advice(dataset, subject.settings)}"
        yield Fault.advising(_describe_count(dataset), advice, f"nsync copies {quote(str(dataset.did))}")
    if more := sum(1 for _ in datasets):
        yield Fault(f"{more} more without a full copy", "nsync copies --own --fewer-than 1", more, is_rest=True)


def _reasons(dataset: PublicDataset) -> set[Optional[str]]:
    return {holders.holder_of(holding, dataset.files).reason for holding in dataset.holdings}


def orphaned(subject: Subject) -> Iterator[Fault]:
    """Finds the orphaned datasets without a second copy, if `copies_min` is not set."""
    if not subject.settings.copies_min:
        yield from _too_few_orphaned(subject, ORPHAN_COPIES_MIN)


def _without_lost(subject: Subject, datasets: Iterable[PublicDataset], causes: Collection[str]) -> list[PublicDataset]:
    """Leaves out the datasets without any copy that are incomplete for one of these causes. Another
    check reports their loss."""
    datasets = list(datasets)
    without_copy = [dataset.did for dataset in datasets if not dataset.copies]
    cause_of = comparisons.last_causes(subject.connection, without_copy)
    return [dataset for dataset in datasets if cause_of.get(dataset.did) not in causes]


def _too_few_orphaned(subject: Subject, copies_min: int) -> Iterator[Fault]:
    """Finds the orphaned datasets with too few copies of which this organisation has replicas."""
    if subject.has_left:
        return
    me = subject.settings.me.organisation
    for home, absence in _absent_homes(subject).items():
        rare = copies.each(subject.connection, home=home, holder=me, fewer_than=copies_min, rare_first=True)
        for dataset in _without_lost(subject, islice(rare, NAMED_MAX), comparisons.WITHOUT_BYTES):
            did = quote(str(dataset.did))
            yield Fault(
                f"{_describe_count(dataset)}, and should have {copies_min}; its owner {home} {absence}. To do: keep "
                f"and verify the files here, and ask a member that has a replica grant to run: nsync mirror add {did} "
                "--rse RSE",
                f"nsync copies {did}",
            )
        more = sum(1 for _ in rare)  # `rare` is an iterator, of which the named ones are used up
        if more:
            command = f"nsync copies --home {home} --held-by {me} --fewer-than {copies_min}"
            yield Fault(f"{more} more of {home} with fewer than {copies_of(copies_min)}", command, more, is_rest=True)


def _absent_homes(subject: Subject) -> dict[str, str]:
    """Returns the organisations of which no instance watches its data, each with the cause."""
    connection, charter = subject.connection, subject.settings.charter
    silent: set[str] = set()
    if any(peer.failing_s is not None for peer in subject.summary.peers):
        limit_ms = storage_settings.stored(connection).heard_within_s * 1000
        silent = freshness.silent(connection, Branches(connection, charter), limit_ms)
    absent = {}
    for home in charter.organisations:
        running = {instance.name for instance in home.instances if not instance.is_closed}
        if not running:
            absent[home.name] = "has left"
        elif running <= silent:
            absent[home.name] = "has been silent for too long"
    return absent


def _too_few_own(subject: Subject) -> Iterator[Fault]:
    """Names the own datasets with the fewest copies, and counts the others that have too few."""
    settings = subject.settings
    named = rarest(subject)
    if not named:
        return
    for dataset in _without_lost(subject, named, [comparisons.LOST]):
        text = f"{_describe_count(dataset)}, and should have {settings.copies_min}"
        yield Fault.advising(text, f"To do: {_advice(dataset, settings)}", f"nsync copies {quote(str(dataset.did))}")
    by_copies = copies.tally(subject.connection, settings.me.organisation).by_copies
    in_all = sum(total.datasets for number, total in by_copies.items() if number < settings.copies_min)
    more = in_all - len(named)
    if more > 0:
        command = f"nsync copies --own --fewer-than {settings.copies_min}"
        yield Fault(f"{more} more with fewer than {copies_of(settings.copies_min)}", command, more, is_rest=True)


def rarest(subject: Subject) -> list[PublicDataset]:
    """Returns the first own datasets with too few copies, those with the fewest first."""
    settings = subject.settings
    if not settings.copies_min or subject.has_left:
        return []
    rare = copies.each(
        subject.connection, home=settings.me.organisation, fewer_than=settings.copies_min, rare_first=True
    )
    return list(islice(rare, NAMED_MAX))


def _describe_count(dataset: PublicDataset) -> str:
    """Returns a text such as "atlas:d has 1 copy, at cms"."""
    text = f"{dataset.did} has {copies_of(dataset.copies)}"
    if with_copy := [holding.organisation for holding in dataset.holdings if holding.is_whole]:
        text += f", at {', '.join(with_copy)}"
    if dataset.is_due:
        text += ", by its last count"
    return text


def _advice(dataset: PublicDataset, settings: PublicSettings) -> str:
    """Returns the step that gives one more copy soonest. To complete a partial copy comes before
    asking for a new mirror, and the holdings are sorted with the fullest first."""
    members = len([organisation for organisation in settings.charter.organisations if not organisation.has_left])
    if dataset.copies == members and members < settings.copies_min:
        return (
            f"all members have a full copy; invite another, or set [nsync] copies_min = {members} and reload the node"
        )
    for holding in dataset.holdings:
        if not holding.is_whole and (advice := _how_to_complete(holding, dataset, settings)):
            return advice
    if not dataset.copies:
        return "no file is at a shared RSE that can be read; share the RSE of the files, or open it for reading"
    ask = f"ask another member to run: nsync mirror add {quote(str(dataset.did))} --rse RSE"
    if not settings.mirrors:
        state = "is not set" if settings.mirrors is None else "is none"
        allow = "so that copies of others count, set it to 'all' or to member names, reload the node"
        return f"[nsync] mirrors {state}; {allow}, and {ask}"
    return ask


def _how_to_complete(holding: Holding, dataset: PublicDataset, settings: PublicSettings) -> Optional[str]:
    """Says how an organisation's part of a dataset can become a copy; None if it cannot."""
    holder = holders.holder_of(holding, dataset.files)
    is_me = holder.organisation == settings.me.organisation
    if holder.ungranted and not is_me:
        instance = next(rse.instance for rse in holding.rses if rse.ungranted)
        command = f"nsync grant add {instance} {quote(dataset.did.scope)} replica"
        return f"{holder.organisation} has replicas that do not count without a grant; if you trust it, run: {command}"
    if holder.reason in (LEFT, CACHE, SAME_ADDRESS):
        return None
    if holder.reason:
        step = _STEPS.get(holder.reason, "ask its operator")
        return f"the files at {holder.organisation} do not count: {REASONS[holder.reason]}; {step}"
    lacks = f"{holder.organisation} lacks {dataset.files - holder.files} of {counted(dataset.files, 'file')}"
    if holder.bad_files:
        verify = "'nsync verify'" if is_me else "'nsync verify' there"
        return f"{lacks}, since its verification found bad ones; {verify} says whether Rucio can replace them"
    if is_me:
        return f"{lacks} at shared RSEs that can be read; copy them there with a rule, or open their RSE for reading"
    return f"{lacks}; if it mirrors them, 'nsync mirror list' there shows the progress"


def uncounted(subject: Subject) -> int:
    """Returns how many own datasets must be counted before these checks can judge them."""
    if not subject.settings.copies_min:
        return 0
    return copies.tally(subject.connection, subject.settings.me.organisation).due
