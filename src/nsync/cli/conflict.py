"""`nsync conflict`: lists merge conflicts and what this Rucio cannot take, and carries out the
operator's decisions."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, groupby, islice
from operator import itemgetter
from textwrap import indent
from typing import TYPE_CHECKING

import click
from more_itertools import map_reduce

from nsync.cli import library, param_types
from nsync.cli.options import examples, json_option, yes_option
from nsync.cli.output import as_json, fail, stream_json, warn
from nsync.common import exit_codes
from nsync.common.wording import by_sentence, counted
from nsync.core.catalogue.explain import conflict_text
from nsync.errors import some_of
from nsync.instance.dialogue import Dialogue
from nsync.rucio_bridge.status.parked import Batch
from nsync.store.parked_codes import ERROR_ADVICE, BatchKind

if TYPE_CHECKING:
    from nsync.curation.conflicts import OpenConflict, Unresolved
    from nsync.rucio_bridge.diagnosis.reasons import Wait

LISTED_MAX = 3
"""Limits the facts that 'list' prints for each reason. --all prints all."""
DETAILS_MAX = 50
"""Limits the facts that 'show' prints one by one. --json prints all."""
_MERGE_HEADINGS = {
    "values": "values that are shared with all members, except those of private fields",
    "content": "content that is shared with its metadata, as soon as the DID is public",
    "parents": "shared collections in which it appears",
    "rses": "RSEs whose replicas of these files are published",
    "replaced": "local values that the shared ones replace",
}


@click.group(epilog=examples("nsync conflict list", "nsync conflict show atlas.open:run1"))
def conflict() -> None:
    """Show merge conflicts, and changes that cannot be written into this Rucio."""


@conflict.command(
    "list",
    short_help="List conflicts and parked rows, and who must act.",
    epilog=examples("nsync conflict list", "nsync conflict list --all"),
)
@click.option(
    "--all",
    "--verbose",
    "all_",
    is_flag=True,
    help=f"List more than {LISTED_MAX} for each reason, and the rows that only wait for others.",
)
@json_option("Print everything as JSON.")
def list_(all_: bool, json_: bool) -> None:
    """List conflicts and parked rows by their reasons, with what resolves them.

    A conflict is the same at every instance: a merge rule preferred one change to another. The
    list names the merge rule and the instance that must act, and begins with what this instance can
    resolve. A parked row was received, but does not fit this Rucio, and concerns only this
    instance. The list also has your records that a grantee has erased or shrunk, the DIDs that you
    hide, and the changesets that fail or are not applied yet.

    Exit codes: 0 nothing needs you, 1 failed, 4 there are conflicts, parked rows or failing
    changesets.
    """
    with library.conflicts.unresolved() as unresolved:
        if json_:
            facts = map(library.conflicts.fact_json, unresolved.facts())
            conflicts = [conflict.as_json() for conflict in unresolved.conflicts]
            head = {"conflicts": conflicts, **unresolved.removals_json(in_detail=False)}
            if unresolved.unapplied:
                head["waiting"] = [wait.as_json() for wait in unresolved.unapplied]
            stream_json(head, "parked", facts)
        else:
            _print_list(unresolved, all_)
        if unresolved.needs_attention:
            raise SystemExit(exit_codes.ATTENTION)


@conflict.command(
    short_help="Show the conflicts and parked rows of one item.",
    epilog=examples("nsync conflict show atlas.open:run1", "nsync conflict show 'atlas 12-40'"),
)
@click.argument("what", type=param_types.DATA_OR_NAME)
@json_option("Print everything as JSON.")
def show(what: str, json_: bool) -> None:
    """Show conflicts and parked rows about WHAT in detail.

    WHAT is a DID (SCOPE:NAME), a scope, an RSE (INSTANCE/RSE), or a parked changeset as 'conflict
    list' names it. For a conflict, the command shows which change is in effect, which was
    overruled, and who must act. For a parked row, it shows since when and why it is parked,
    whether Rucio has an older one, what waits for it, what resolves it, and what accepting its
    changeset would do. For a record that a grantee has erased or shrunk, it shows what is missing.

    Exit codes: 0 nothing was found, 1 failed, 4 there are conflicts or parked rows.
    """
    with library.conflicts.unresolved(what) as unresolved:
        warn(unresolved.unknown_name())
        if json_:
            batches = {name: batch._asdict() for name, batch in unresolved.batch_reports().items()}
            conflicts = [conflict.as_json() for conflict in unresolved.conflicts]
            removals = unresolved.removals_json(in_detail=True)
            stream_json({"conflicts": conflicts, "batches": batches, **removals}, "parked", unresolved.details())
        elif unresolved:
            _print_details(unresolved)
        else:
            click.echo(f"{what}: no conflict, and nothing of it is parked here; 'nsync conflict list' lists all")
    if unresolved:
        raise SystemExit(exit_codes.ATTENTION)


@conflict.command(
    epilog=examples(
        "nsync conflict accept 'cms 12-40' --partial --dry-run",
        "nsync conflict accept 'cms 12-40' --partial",
        "nsync conflict accept atlas.open:skim --merge --dry-run",
    )
)
@click.argument("batch", metavar="WHAT", type=param_types.NAME)
@click.option("--partial", is_flag=True, help="Leave the rows that do not fit parked. A changeset requires this.")
@click.option("--merge", is_flag=True, help="Make your private DID the shared one of the same name.")
@click.option("--dry-run", is_flag=True, help="Show what would be written, and change nothing.")
@yes_option()
@json_option()
def accept(batch: str, partial: bool, merge: bool, dry_run: bool, yes: bool, json_: bool) -> None:
    """Write the part of the parked changeset WHAT that fits.

    The rows that do not fit, and those that depend on them, stay parked as 'WHAT rest'. Each is
    written when its cause is gone. Within 30 s, the node writes the rows that fit, in one
    transaction.

    To show beforehand what would be written, the command writes the rows and rolls them back. This
    takes about 1 s for each 10000 files. On PostgreSQL the node and Rucio's writers wait only if
    they need the same rows. On SQLite they always wait.

    WHAT can also be your record (SCOPE:NAME) that a grantee has erased or shrunk. The command then
    accepts the removal: 'nsync status' stops reporting it, and no data are changed.

    With --merge, WHAT is a shared DID (SCOPE:NAME) that is parked because a private DID here has
    its name. The command shows which data of the private DID would be shared, and asks for
    confirmation. The merge cannot be undone.

    Exit codes: 0 done, 1 failed.
    """
    if merge:
        if partial:
            raise click.UsageError("--merge takes a DID, and --partial a changeset; give only one of them")
        _merge(batch, dry_run, yes, json_)
        return
    if (note := library.decisions.removal_note(batch)) is not None:
        if not dry_run:
            library.decisions.accept_removal(note, _Question(yes))
        if json_:
            as_json({"batch": batch, "written": 0, "rest": [], "dry_run": dry_run})
        else:
            click.echo(f"{'would be accepted' if dry_run else 'accepted'}: {note}")
        return
    if not partial and ":" in batch:
        fail(f"no removal is reported for {batch}; 'nsync conflict list' lists the records and parked changesets")
    if not partial:
        fail(
            f"a parked changeset cannot be accepted as a whole; 'nsync conflict accept \"{batch}\" --partial' writes "
            "the part that fits"
        )
    preview, question = library.decisions.preview_accept(batch), _Question(yes)
    error = next((parked_fact for parked_fact in preview.rest if parked_fact.stands_for_batch), None)
    if error is not None and not preview.written and not dry_run:
        fail(f"{batch} is not accepted: {error.reason}; {ERROR_ADVICE}")
    if not json_:
        name = Batch.named(batch, BatchKind.PARTIAL).name
        click.echo(
            f"{counted(preview.written, 'row')} of {batch} can be written, {len(preview.rest)} will stay parked as "
            f"'{name}':"
        )
        causes = [parked_fact for parked_fact in preview.rest if parked_fact.is_cause]
        waits = sorted(map(library.reasons.of_parked, causes), key=lambda wait: wait.reason)
        _print_parked(waits, all_=False, advises=False)
        _print_waiting(len(preview.rest) - len(causes))
    if not dry_run:
        question.confirm(f"Write the other rows of {batch}?")
        library.decisions.accept(batch)
    if json_:
        rest = list(map(library.conflicts.fact_json, preview.rest))
        as_json({"batch": batch, "written": preview.written, "rest": rest, "dry_run": dry_run})
    elif not dry_run:
        click.echo("accepted: the node writes what fits within 30 s")


def _merge(did: str, dry_run: bool, yes: bool, json_: bool) -> None:
    plan = library.decisions.plan_merge(did)
    leaving = {
        "values": [f"{field} = {value!r}" for field, value in sorted(plan.values.items())],
        "content": list(map(str, plan.content)),
        "parents": list(map(str, plan.parents)),
        "rses": plan.rses,
        "replaced": [f"{field} = {value!r}" for field, value in sorted(plan.replaced.items())],
    }
    for name, heading in _MERGE_HEADINGS.items():
        if leaving[name]:  # with --json too, since the question must not come without it
            click.echo(f"{heading}: {some_of(leaving[name], DETAILS_MAX)}", err=json_)
    if plan.twin.expires:
        warn(f"{did} expires here at {plan.twin.expires}, also after a merge; Rucio then erases it")
    if not dry_run:
        library.decisions.merge(plan, _Question(yes))
    if json_:
        as_json({"batch": did, "written": 0, "rest": [], "dry_run": dry_run, "merge": leaving})
    else:
        click.echo(f"{'would be merged' if dry_run else 'merged'}: {did} with that of {plan.twin.shared.origin}")


@conflict.command(
    short_help="Publish local data again that another instance removed.",
    epilog=examples("nsync conflict publish 'cms 12-40 left'", "nsync conflict publish atlas.open:run1"),
)
@click.argument("batch", metavar="WHAT", type=param_types.NAME)
@yes_option()
@json_option()
def publish(batch: str, yes: bool, json_: bool) -> None:
    """Publish local data again after another instance removed them.

    WHAT is a name from 'nsync conflict list' that ends with 'left', such as 'cms 12-40 left'. The
    node publishes these rows as they are now.

    WHAT can also be your record (SCOPE:NAME) that a grantee has erased or shrunk. The command then
    restores its DIDs, its attachments and its state. It cannot bring lost bytes back.

    Exit codes: 0 done, 1 failed.
    """
    if (note := library.decisions.removal_note(batch)) is not None:
        count = library.decisions.restore(note, _Question(yes))
    else:
        count = library.decisions.publish_again(batch, _Question(yes))
    if json_:
        as_json({"batch": batch, "published": count})
    else:
        click.echo(f"the node publishes {counted(count, 'row')} again")


class _Question(Dialogue):
    """Asks on stderr, so that stdout holds only the JSON. With `yes` it does not ask."""

    def __init__(self, yes: bool) -> None:
        self._yes = yes

    def confirm(self, question: str) -> None:
        if not self._yes:
            click.confirm(question, abort=True, err=True)


# ---- output


def _print_list(unresolved: Unresolved, all_: bool) -> None:
    click.echo(_answer(unresolved))
    for note in unresolved.removals:
        click.echo(f"{note}\n  {note.advice}")
    _print_conflicts(unresolved, all_)
    _print_parked(unresolved.misfits(), all_)
    if all_:
        _print_parked(unresolved.behind_misfits(), all_, advises=False)
    else:
        _print_waiting(unresolved.waiting)
    for batch, leftovers in groupby(unresolved.leftovers(), key=lambda wait: wait.batch):
        click.echo(f"no longer shared, but still in this Rucio (under the name '{batch}'):")
        _print_first((wait.reason for wait in leftovers), all_)
    for wait in unresolved.unapplied:
        click.echo(wait.lines())


def _answer(unresolved: Unresolved) -> str:
    """Counts what is unresolved."""
    conflicts, mine = unresolved.conflicts, sum(unresolved.instance in found.who for found in unresolved.conflicts)
    first = "there is no conflict"
    if conflicts:
        first = f"{counted(len(conflicts), 'conflict')}, of which this instance can resolve {mine or 'none'}"
    if not unresolved.blocked:
        return f"{first}, and nothing is blocked"
    return f"{first}; this Rucio cannot take {counted(unresolved.blocked, 'change')} of other members"


def _print_details(unresolved: Unresolved) -> None:
    for note in unresolved.removals:
        click.echo(f"{note}\n  missing: {some_of(unresolved.missing(note), DETAILS_MAX)}\n  {note.advice}")
    for conflict in unresolved.conflicts:
        _print_rule(conflict, unresolved.instance)
        click.echo(f"  {_conflict_text(conflict, verbose=True)}")
    for reason, facts in map_reduce(unresolved.details(DETAILS_MAX), itemgetter("reason")).items():
        click.echo(f"parked: {by_sentence(reason)}")
        for fact in facts:
            click.echo(f"  {fact['fact']} (in Rucio: {fact['here']})")
    if (more := sum(unresolved.batches.values()) - DETAILS_MAX) > 0:
        click.echo(f"and {more} more (--json shows all)")
    for name, batch in unresolved.batch_reports().items():
        summary = ", ".join(counted(count, "DID" if kind == "did" else kind) for kind, count in batch.waits.items())
        click.echo(f"parked with {name} since {batch.since}: {summary}\n  {batch.accept}")


def _print_conflicts(unresolved: Unresolved, all_: bool) -> None:
    """Prints the conflicts by who must act and by merge rule, those of this instance first."""

    def group(conflict: OpenConflict) -> tuple[object, ...]:
        return (unresolved.instance not in conflict.who, conflict.who, conflict.conflict.rule)

    for _, grouped in groupby(sorted(unresolved.conflicts, key=group), key=group):
        alike = list(grouped)
        _print_rule(alike[0], unresolved.instance)
        _print_first(map(_conflict_text, alike), all_)


def _print_rule(conflict: OpenConflict, me: str) -> None:
    who = " or ".join(f"{name} (this instance)" if name == me else name for name in conflict.who)
    click.echo(
        f"conflict: {conflict.conflict.rule}\n  who must act: {who or 'nobody; the members concerned have left'}"
    )


def _conflict_text(conflict: OpenConflict, verbose: bool = False) -> str:
    return f"{conflict.key}\n{indent(conflict_text(conflict.conflict, verbose), '    ')}"


def _print_parked(waits: Iterable[Wait], all_: bool, advises: bool = True) -> None:
    """Prints each reason once, with its facts and the advice for the first. `waits` are in the
    order of their reasons."""
    for reason, grouped in groupby(waits, key=lambda wait: wait.reason):
        alike = iter(grouped)
        first = next(alike)
        click.echo(f"{'hidden' if first.cause is library.reasons.Cause.HIDDEN else 'parked'}: {by_sentence(reason)}")
        _print_first(map(_parked_text, chain([first], alike)), all_)
        if advises:
            click.echo(f"  to do: {first.advice}")


def _parked_text(wait: Wait) -> str:
    if wait.cause in (library.reasons.Cause.HIDDEN, library.reasons.Cause.TWIN):  # their batches are no changesets
        return str(wait.fact)
    return f"{wait.fact}, with changeset {wait.batch}"


def _print_first(texts: Iterator[str], all_: bool) -> None:
    """Prints the first of `texts`, or all, and then counts what is left in the iterator."""
    for text in texts if all_ else islice(texts, LISTED_MAX):
        click.echo(f"  {text}")
    if rest := sum(1 for _ in texts):
        click.echo(f"  and {rest} more (--all lists all)")


def _print_waiting(count: int) -> None:
    if count:
        click.echo(f"{count} {'more changes wait' if count > 1 else 'more change waits'} for these (--all lists all)")
