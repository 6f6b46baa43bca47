"""`nsync conflict`: lists what the rules of the namespace overruled, and what this Rucio cannot
take, and carries out the operator's decisions.

What needs Rucio is imported when a command runs. Rucio reads its configuration at import, and
`--help` needs none.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime, timezone
from itertools import chain, groupby, islice
from shlex import quote
from typing import TYPE_CHECKING, Any, Callable, Optional

import click
from sqlalchemy.orm import Session

from nsync import exit_codes
from nsync.cli.inputs import forms, names
from nsync.cli.options import json_option, yes_option
from nsync.cli.output import as_json, fail, public_settings, settings_in_force, stream_json, warn
from nsync.clocks import wall_ms
from nsync.core.catalogue.entries import Conflict, DidEntry, Entry
from nsync.core.namespace.keys import Did, Key, Rse, ends_of, fact_of
from nsync.rucio_bridge import parked
from nsync.rucio_bridge.parked import ParkedBatch, ParkedFact
from nsync.rucio_bridge.tables import scope_names
from nsync.store import migrations
from nsync.store.catalogue.changes import PART_FACTS
from nsync.store.logs import progress as store
from nsync.store.sql.transactions import reading
from nsync.store.transaction import Transaction

if TYPE_CHECKING:
    from nsync.rucio_bridge.bridge import Bridge

EXAMPLES = 3
"""How many facts 'list' prints for each reason. --all prints all."""
FACTS_MAX = 50
"""How many facts 'show' prints one by one. --json prints all."""


@click.group()
def conflict() -> None:
    """Show what a rule of the namespace overruled, and what this Rucio cannot take."""


@conflict.command("list")
@click.option(
    "--all", "all_", is_flag=True, help=f"List more than {EXAMPLES} facts for each reason, and those that only wait."
)
@json_option("Print everything as JSON.")
def list_(all_: bool, json_: bool) -> None:
    """List conflicts and parked facts by their reasons, with what resolves them.

    A conflict is the same at every instance: a rule preferred one statement to another. A parked
    fact concerns only this instance: its Rucio cannot take the rows. Exit codes: 0 there are none,
    1 failed, 4 there are some.
    """
    with _open_session() as session:
        conflicts, batches = store.conflicts(session.connection()), parked.summary(session)
        if json_:
            stream_json(
                {"conflicts": list(map(_conflict_json, conflicts))},
                "parked",
                map(_parked_json, parked.listing(session)),
            )
        else:
            _print_conflicts(conflicts, all_)
            _print_parked((one for one in parked.by_reason(session, True) if not one.batch.endswith(parked.LEFT)), all_)
            if all_:
                _print_parked(parked.by_reason(session, causes=False), all_)
            else:
                _print_waiting(sum(batch.facts - batch.causes for batch in batches.values()))
            _print_kept(parked.kept(session), all_)
            if not all(batch.endswith(parked.LEFT) for batch in batches):
                click.echo(
                    "'nsync conflict show BATCH' shows details, and 'nsync conflict accept BATCH --partial' writes the"
                    " part that fits"
                )
    if conflicts or batches:
        raise SystemExit(exit_codes.ATTENTION)


@conflict.command()
@click.argument("what", type=forms.NAME)
@json_option("Print everything as JSON.")
def show(what: str, json_: bool) -> None:
    """Show conflicts and parked facts about WHAT in detail.

    WHAT is a DID (SCOPE:NAME), a scope, an RSE (INSTANCE/RSE), or a batch as 'conflict list' names
    it. For a conflict, shows which statement won and which lost. For a parked fact, shows since
    when and why it is parked, whether Rucio has a row for it, what waits for it, what resolves it,
    and what accepting its batch would do. Exit codes: 0 there is nothing about it, 1 failed, 4
    there is something.
    """
    with _open_session() as session:
        batches = parked.summary(session)
        conflicts = [one for one in store.conflicts(session.connection()) if what in _names(one[0])]

        def about(causes: Optional[bool] = None) -> Iterator[ParkedFact]:
            """Reads the parked facts that `what` names."""
            if what in batches:
                yield from parked.listing(session, what, causes)
            else:
                yield from (one for one in parked.listing(session, causes=causes) if what in _names(one.fact))

        counts = Counter({what: batches[what].facts}) if what in batches else Counter(one.batch for one in about())
        its = {batch: _batch(session, batch, summary) for batch, summary in batches.items() if batch in counts}
        if not conflicts and not counts:
            warn(_unknown(session, what, batches))
        if json_:
            rows = _with_rows(session, about())
            stream_json({"conflicts": list(map(_conflict_json, conflicts)), "batches": its}, "parked", rows)
        elif not conflicts and not counts:
            click.echo(f"{what}: no conflict, and nothing of it is parked here; 'nsync conflict list' lists all")
        else:
            _print_details(
                conflicts, list(_with_rows(session, islice(_causes_first(about), FACTS_MAX))), sum(counts.values()), its
            )
    if conflicts or counts:
        raise SystemExit(exit_codes.ATTENTION)


@conflict.command()
@click.argument("batch", type=forms.NAME)
@click.option(
    "--partial",
    is_flag=True,
    help="Leave out what does not fit, and keep it parked. This option is required.",
)
@click.option("--dry-run", is_flag=True, help="Show what would be written, and change nothing.")
@yes_option()
@json_option()
def accept(batch: str, partial: bool, dry_run: bool, yes: bool, json_: bool) -> None:
    """Write the part of the parked BATCH that fits.

    The facts that do not fit, and those that depend on them, stay parked as 'BATCH rest'. Each is
    written when its cause is gone. The node writes the others in one transaction, within 30 s. To
    show beforehand what would be written, the command does it and rolls it back. Rucio's writers
    wait meanwhile: for about 1 s for each 10000 files. Exit codes: 0 done, 1 failed.
    """
    if not partial:
        fail(
            f"a parked batch cannot be accepted as a whole; 'nsync conflict accept \"{batch}\" --partial' writes the"
            " part that fits"
        )
    bridge = _bridge()
    found = bridge.preview_accept(batch, wall_ms())
    if not json_:
        click.echo(
            f"{found.written} facts of {batch} are written, {len(found.rest)} stay parked as '{batch}{parked.REST}':"
        )
        causes = [one for one in found.rest if one.is_cause]
        _print_parked(sorted(causes, key=lambda one: one.reason), all_=False)
        _print_waiting(len(found.rest) - len(causes))
    if not dry_run:
        if not yes:
            click.confirm(f"Write the other facts of {batch}?", abort=True, err=True)
        bridge.accept(batch)
    if json_:
        as_json(
            {"batch": batch, "written": found.written, "rest": list(map(_parked_json, found.rest)), "dry_run": dry_run}
        )
    elif not dry_run:
        click.echo("accepted: the node writes what fits within 30 s")


@conflict.command()
@click.argument("batch", type=forms.NAME)
@yes_option()
@json_option()
def publish(batch: str, yes: bool, json_: bool) -> None:
    """Share data of local users again that others removed.

    BATCH is a name that 'nsync conflict list' shows, and ends with 'left'. The node publishes the
    current rows. Exit codes: 0 done, 1 failed.
    """
    bridge = _bridge()
    if not yes:
        click.confirm(f"Publish the data of {batch!r} that was made here?", abort=True, err=True)
    count = bridge.publish_again(batch)
    if json_:
        as_json({"batch": batch, "published": count})
    else:
        click.echo(f"the node publishes {count} facts again")


# ---- reading


KeyConflict = tuple[Key, Conflict]
"""A key and a conflict about it."""


def _names(key: Key) -> set[str]:
    """Returns the names by which an operator may ask for a key: its own, those of the DIDs and RSEs
    that it links, and their scopes."""
    nodes = _nodes(key)
    return {*map(_name, nodes), *(str(node[1]) for node in nodes if not isinstance(node, Rse))}


def _unknown(session: Session, what: str, batches: Iterable[str]) -> Optional[str]:
    """Says that `what` names nothing here; None if it does."""
    from nsync.rucio_bridge.tables.rows import Rows

    settings, (scope, _, name) = public_settings(), what.partition(":")
    if scope and name:
        return names.no_did(session.connection(), settings.charter, Did(scope, name))
    rses = [_name(one.fact) for one in Rows(session, settings.me.name).all_rses()]
    known = {*batches, *rses, *names.scopes(session.connection(), settings.charter)}
    return None if what in known else f"there is no batch, scope or RSE {what!r} here{names.hint(what, known)}"


def _nodes(key: Key) -> tuple[Key, ...]:
    fact = fact_of(key)
    return ends_of(fact) or (fact,)


def _name(node: Key) -> str:
    return f"{node[1]}/{node[2]}" if isinstance(node, Rse) else str(node)


def open_decisions(session: Session, count_max: int) -> Iterator[tuple[str, str]]:
    """Yields what a rule overruled and what this Rucio cannot take, at most `count_max` of each,
    with the command that tells more."""
    for conflict in store.conflicts(session.connection(), count_max):
        yield _decision_text(conflict), _show_command(conflict[0])
    causes = (one for one in parked.listing(session, causes=True) if one.reason != parked.HIDDEN_REASON)
    for one in islice(causes, count_max):
        yield (
            one.reason if one.batch.endswith(parked.LEFT) else f"{one.fact} is parked: {one.reason}",
            _show_command(one.fact),
        )


def _show_command(key: Key) -> str:
    return f"nsync conflict show {quote(_name(_nodes(key)[0]))}"


@contextmanager
def _open_session() -> Iterator[Session]:
    """Opens a session that sees one snapshot of the database."""
    from nsync.rucio_bridge.host.engine import get_engine

    with reading(get_engine()) as connection, Session(connection) as session:
        migrations.require_current(connection)
        yield session


def _bridge() -> Bridge:
    settings = settings_in_force()
    from nsync.node.node import bridge_of

    return bridge_of(settings)


def _with_rows(session: Session, facts: Iterator[ParkedFact]) -> Iterator[dict[str, Any]]:
    """Returns each fact as JSON, with what Rucio's tables hold in its place."""
    from nsync.node import config
    from nsync.rucio_bridge.tables.rows import Rows

    settings = config.read_public()
    rows, catalogue = Rows(session, settings.me.name), Transaction(session.connection(), settings.charter).catalogue
    while part := list(islice(facts, PART_FACTS)):
        wanted = [one.fact for one in part]
        with scope_names.in_force(session.connection()):
            here, shown = rows.read(wanted), catalogue.entries(wanted)
        yield from ({**_parked_json(one), "here": _row(here.get(one.fact), shown.get(one.fact))} for one in part)


def _row(row: Optional[Entry], shown: Optional[Entry]) -> str:
    if row is None:
        return "no row"
    if isinstance(row, DidEntry) and isinstance(shown, DidEntry) and not row.identity.agrees(shown.identity):
        return f"another DID of this name: {row.identity}"
    return "it has a row"


# ---- output


def _batch(session: Session, batch: str, summary: ParkedBatch) -> dict[str, Any]:
    """Returns how many facts wait in a batch, and what accepting it would do, as far as this is
    known without trying it."""
    apart = {one.fact for one in parked.listing(session, batch, causes=True)}
    kinds: Counter[str] = Counter()
    stay = 0
    for one in parked.listing(session, batch):
        kinds[type(one.fact).__name__.lower()] += 1
        stay += one.fact in apart or not apart.isdisjoint(ends_of(one.fact))
    if batch == parked.changeset_name(batch):
        would = (
            f"'nsync conflict accept \"{batch}\" --partial' would write about {summary.facts - stay} and leave {stay};"
            " --dry-run shows which"
        )
    else:
        would = parked.why_not_accepted(batch, summary.facts)
    return {"waits": dict(sorted(kinds.items())), "since": _time(summary.since_ms), "accept": would}


def _causes_first(listing: Callable[..., Iterator[ParkedFact]]) -> Iterator[ParkedFact]:
    return chain(listing(causes=True), listing(causes=False))


def _time(ms: int) -> str:
    return datetime.fromtimestamp(ms / 1000, timezone.utc).isoformat(timespec="seconds")


def _conflict_json(one: KeyConflict) -> dict[str, Any]:
    key, found = one
    return {"about": str(key), **found._asdict()}


def _parked_json(one: ParkedFact) -> dict[str, Any]:
    return {**one._asdict(), "fact": str(one.fact), "since": _time(one.since_ms)}


def _decision_text(one: KeyConflict) -> str:
    key, found = one
    return f"{key}\n    stands: {found.winner}\n    lost:   {found.loser}\n    to resolve: {found.resolve}"


def _print_details(
    conflicts: Sequence[KeyConflict],
    parked_facts: Sequence[dict[str, Any]],
    count: int,
    batches: dict[str, dict[str, Any]],
) -> None:
    for about in conflicts:
        click.echo(f"conflict: {about[1].rule}\n  {_decision_text(about)}\n    stamps: {about[1].stamps}")
    for one in parked_facts:
        click.echo(
            f"{one['fact']}: parked with {one['batch']} since {one['since']}\n  {one['reason']}\n  in Rucio:"
            f" {one['here']}"
        )
    if len(parked_facts) < count:
        click.echo(f"and {count - len(parked_facts)} more (--json shows all)")
    for batch, about_it in batches.items():
        summary = ", ".join(f"{count} {kind}{'s' if count > 1 else ''}" for kind, count in about_it["waits"].items())
        click.echo(f"parked with {batch}: {summary}\n  {about_it['accept']}")


def _print_conflicts(conflicts: Sequence[KeyConflict], all_: bool) -> None:
    """Prints each rule once, with the conflicts that it has decided."""
    for rule, its in groupby(sorted(conflicts, key=lambda one: one[1].rule), key=lambda one: one[1].rule):
        click.echo(f"conflict: {rule}")
        _print_examples(map(_decision_text, its), all_)


def _print_parked(facts: Iterable[ParkedFact], all_: bool) -> None:
    """Prints each reason once, with its facts. `facts` are in the order of their reasons."""
    for reason, its in groupby(facts, key=lambda one: one.reason):
        click.echo(f"parked: {reason}")
        _print_examples((f"{one.fact}, with changeset {one.batch}" for one in its), all_)


def _print_kept(facts: Iterable[ParkedFact], all_: bool) -> None:
    """Prints the rows that stay although they have left the namespace, batch by batch."""
    for batch, its in groupby(facts, key=lambda one: one.batch):
        click.echo(f"kept: with changeset {batch}")
        _print_examples((one.reason for one in its), all_)


def _print_examples(texts: Iterator[str], all_: bool) -> None:
    for text in texts if all_ else islice(texts, EXAMPLES):
        click.echo(f"  {text}")
    if rest := sum(1 for _ in texts):
        click.echo(f"  and {rest} more (--all lists all)")


def _print_waiting(count: int) -> None:
    if count:
        click.echo(f"{count} {'facts wait' if count > 1 else 'fact waits'} for these (--all lists all)")
