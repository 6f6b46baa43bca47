"""`nsync log`, `nsync explain` and `nsync did status`: show who made which statements about a DID,
why the catalogue shows what it shows, and how far the instances are.

What needs Rucio is imported when a command runs. Rucio reads its configuration at import, and
`--help` needs none.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple, Optional

import click

from nsync.admin.reports import provenance
from nsync.cli.data.did_lists import list_, withheld_
from nsync.cli.data.taking_back import kept, release, withdraw, withdrawn_
from nsync.cli.inputs import forms, names
from nsync.cli.options import json_option
from nsync.cli.output import TextTable, as_json, fail, public_settings, settings_in_force
from nsync.clocks import wall_ms
from nsync.core.catalogue.entries import DidEntry
from nsync.core.catalogue.readings import shown
from nsync.core.log.heads import Head
from nsync.core.namespace.keys import Did, fact_of, key_bytes
from nsync.rucio_bridge import parked
from nsync.store import withheld
from nsync.store.comparisons import Verdict
from nsync.store.logs.progress import believed_heads
from nsync.store.peers import peer_table

if TYPE_CHECKING:
    from nsync.admin.reports.provenance import DidHistory, DidProgress, StatementReport
    from nsync.rucio_bridge.bridge import Bridge
    from nsync.rucio_bridge.database import RucioTransaction
    from nsync.rucio_bridge.drift.compare import Difference

NEWEST = 200
"""How many of the newest ops are shown without --limit."""
NEWEST_MAX = 100_000


class _DidReader(NamedTuple):
    """Reads one DID in one snapshot of the database."""

    tx: RucioTransaction
    did: Did


_limit = click.option(
    "--limit",
    type=click.IntRange(1, NEWEST_MAX),
    default=NEWEST,
    show_default=True,
    help="How many ops are read, the newest first.",
)
_as_json = json_option()


@contextmanager
def _open_did(name: str) -> Iterator[_DidReader]:
    """Opens the DID `name`, written SCOPE:NAME. Otherwise ends the command."""
    wanted = forms.did_named(name)
    settings = public_settings()
    from nsync.rucio_bridge.database import RucioDatabase
    from nsync.rucio_bridge.host.engine import get_engine

    with RucioDatabase(get_engine(), settings.charter, settings.me).reading() as tx:
        yield _DidReader(tx, wanted)


def _unknown(did_reader: _DidReader) -> click.ClickException:
    home = did_reader.tx.charter.home(did_reader.did.scope)
    whose = "the charter delegates its scope to nobody" if home is None else f"its home is {home.name}"
    for one in withheld.of(did_reader.tx.connection, [did_reader.did]):
        return click.ClickException(f"it is withheld: {one}; {one.fix}")
    missing = names.no_did(did_reader.tx.connection, did_reader.tx.charter, did_reader.did)
    return click.ClickException(
        f"no statement about {did_reader.did} is applied here; {whose}. 'nsync status' shows what is not here yet, "
        f"and 'nsync diff' what is not published{f'; {missing}' if missing else ''}"
    )


def _history(did_reader: _DidReader, newest: int) -> DidHistory:
    history = provenance.did_history(did_reader.tx.catalogue, did_reader.did, newest)
    if not history.keys:
        raise _unknown(did_reader)
    return history


@click.command()
@click.argument("did", type=forms.DID)
@_limit
@_as_json
def log(did: str, limit: int, json_: bool) -> None:
    """List all statements about DID (SCOPE:NAME): their author, their place in the author's log,
    their time by the author's clock, and their effect.

    This includes its attachments to and from other DIDs, and its replicas. The order is that of the
    stamps, so a statement comes after all that its author knew. Exit codes: 0 done, 1 failed, or
    there are no statements.
    """
    with _open_did(did) as did_reader:
        history = _history(did_reader, limit)
        found = provenance.statement_reports(did_reader.tx.catalogue, history)
    if json_:
        as_json(
            {
                "did": did,
                "statements": [{**one._asdict(), "about": str(one.about)} for one in found],
                "cut": history.cut,
            }
        )
        return
    for one in found:
        click.echo(_statement_text(one))
    if history.cut:
        click.echo(f"older statements are left out (--limit, now {limit})")


def _statement_text(one: StatementReport) -> str:
    return f"{one.time} {one.author} {one.seq} {one.about}: {one.said}\n  {one.standing}: {one.why}"


@click.command()
@click.argument("did", type=forms.DID)
@click.argument("field", type=forms.NAME, required=False)
@_limit
@_as_json
def explain(did: str, field: Optional[str], limit: int, json_: bool) -> None:
    """Explain what the catalogue shows of DID (SCOPE:NAME), or of one FIELD of it.

    Shows all statements, the rule that decided, the conflicts, what would change the result, and
    why something is parked here. FIELD is one of closed, opendata, doi, record, opendata_meta, a
    metadata column, or json.KEY. Exit codes: 0 done, 1 failed, or there are no statements.
    """
    with _open_did(did) as did_reader:
        history = _history(did_reader, limit)
        found = provenance.explain_did(did_reader.tx.catalogue, did_reader.did, field, limit)
        if not found:
            said = sorted({str(key[1]) for key in history.keys if key[2:] == tuple(did_reader.did)})
            fail(
                f"there is no statement about the field {field!r} of {did}"
                + (f"; there are statements about {', '.join(said)}" if said else "")
                + names.hint(field or "", said)
            )
        reasons = _parked(did_reader, history)
    if json_:
        as_json(
            {
                "did": did,
                "explanations": [
                    {
                        **one._asdict(),
                        "key": str(one.key),
                        "lines": [line._asdict() for line in one.lines],
                        "conflicts": [conflict._asdict() for conflict in one.conflicts],
                    }
                    for one in found
                ],
                "parked": reasons,
            }
        )
        return
    for one in found:
        click.echo(one.text())
    for fact, reason in reasons.items():
        click.echo(f"parked here: {fact}\n  {reason}")


def _parked(did_reader: _DidReader, history: DidHistory) -> dict[str, str]:
    """Returns what is parked here of the DID, its attachments and its replicas, with the
    reasons."""
    found = parked.reasons(did_reader.tx.connection, {did_reader.did, *map(fact_of, history.keys)})
    return {str(fact): found[fact] for fact in sorted(found, key=key_bytes)}


# ---- nsync did status


@click.group()
def did() -> None:
    """List the DIDs of the shared namespace, show one, or take one out."""


did.add_command(list_)
did.add_command(withheld_)
did.add_command(withdraw)
did.add_command(withdrawn_)
did.add_command(kept)
did.add_command(release)


@did.command()
@click.argument("did", type=forms.DID)
@_as_json
def hide(did: str, json_: bool) -> None:
    """Take DID (SCOPE:NAME) of another organisation out of this Rucio.

    It stays hidden, whatever others say about it, until 'nsync did unhide'. What is in a collection
    stays. Other instances notice nothing. If local rules or users need the DID, nothing changes.
    Exit codes: 0 done, 1 failed.
    """
    _open_bridge(did).hide(forms.did_named(did), wall_ms())
    if json_:
        as_json({"did": did, "hidden": True})
    else:
        click.echo(f"{did} is hidden here; 'nsync did unhide {did}' shows it again")


@did.command()
@click.argument("did", type=forms.DID)
@_as_json
def unhide(did: str, json_: bool) -> None:
    """Show DID (SCOPE:NAME) in this Rucio again, as the shared namespace has it now.

    The node writes it within 30 s. Exit codes: 0 done, 1 failed.
    """
    _open_bridge(did).unhide(forms.did_named(did))
    if json_:
        as_json({"did": did, "hidden": False})
    else:
        click.echo(f"the node shows {did} again within 30 s")


def _open_bridge(did: str) -> Bridge:
    settings = settings_in_force()
    names.warn_of_dids(settings.charter, forms.did_named(did))
    from nsync.node.node import bridge_of

    return bridge_of(settings)


@did.command("status")
@click.argument("did", type=forms.DID)
@_limit
@_as_json
def did_status(did: str, limit: int, json_: bool) -> None:
    """Show how far each instance is with the statements about DID (SCOPE:NAME), what this
    instance shows, whether it is complete here, and what of it is withheld.

    "reported": how many of the changesets the instance has, by what it last reported to the node.
    "signed": how many it had seen when it signed its newest changeset that is here. The signature
    proves this. Exit codes: 0 done, 1 failed, or there are no statements.
    """
    with _open_did(did) as did_reader:
        history = _history(did_reader, limit)
        found, here = _progress(did_reader, history), _read_local_state(did_reader, history)
    if json_:
        ways = {name: progress._asdict() for name, progress in found.instances.items()}
        drift = [
            {"about": str(one.fact), "field": one.field or one.what, "standing": one.standing}
            for one in here.differences
        ]
        as_json(
            {
                "did": did,
                "changesets": found.changesets,
                "acknowledged": found.acknowledged,
                "instances": ways,
                "here": {"shown": here.shown, "row": here.row, "parked": here.parked, "differences": drift},
                "comparison": here.verdict and here.verdict._asdict(),
                "withheld": [one.as_json() for one in here.withheld],
                "cut": history.cut,
            }
        )
        return
    _instances_table(found, did_reader.tx.me.name).print(_title(did, found))
    for line in _local_lines(here):
        click.echo(line)
    if history.cut:
        click.echo(f"older changesets are left out (--limit, now {limit} ops)")


def did_page(did: str) -> dict[str, object]:
    """Returns the texts of `nsync did status` and `nsync log` about `did`, for the dashboard."""
    with _open_did(did) as did_reader:
        history = _history(did_reader, NEWEST)
        found, here = _progress(did_reader, history), _read_local_state(did_reader, history)
        said = provenance.statement_reports(did_reader.tx.catalogue, history)
    return {
        "title": _title(did, found),
        "instances": _instances_table(found, did_reader.tx.me.name)._asdict(),
        "here": "\n".join(_local_lines(here)),
        "statements": [*map(_statement_text, said), *["older statements are left out"] * history.cut],
    }


def _title(did: str, found: DidProgress) -> str:
    return f"changesets with statements about {did}: {found.changesets}; its home has seen {found.acknowledged}"


def _instances_table(found: DidProgress, me: str) -> TextTable:
    total, rows = found.changesets, []
    for name, progress in sorted(found.instances.items()):
        has = "?" if progress.has is None else f"{progress.has} of {total}"
        here = f"{total} of {total} (here)"
        rows.append((name, str(progress.said), here if name == me else has, f"{progress.saw} of {total}"))
    return TextTable(("instance", "made", "has (reported)", "has seen (signed)"), rows)


def _local_lines(here: _LocalState) -> Iterator[str]:
    yield f"shown: {here.shown or 'nothing'}"
    yield f"row in Rucio: {'yes' if here.row else 'no'}"
    if (verdict := here.verdict) is not None:
        why = f"{verdict.cause}: {verdict.text}" if verdict.cause else f"files: {verdict.files}"
        yield f"{verdict.state} here ({why})" + (f"\n  to do: {verdict.fix}" if verdict.fix else "")
    for left_out in here.withheld:
        yield f"withheld: {left_out}\n  to do: {left_out.fix}"
    for fact, reason in here.parked.items():
        yield f"parked: {fact}\n  {reason}"
    for one in (one for one in here.differences if one.standing != "withheld"):
        yield f"{one.standing}: {one.fact}: {shown(one.field or one.what)}\n  to resolve: {one.resolve}"


def _progress(did_reader: _DidReader, history: DidHistory) -> DidProgress:
    return provenance.did_progress(did_reader.tx.catalogue, did_reader.did, history, _heads(did_reader))


def _heads(did_reader: _DidReader) -> dict[str, Optional[list[Head]]]:
    """Returns the heads that each peer reported, if they can be believed. What this instance has is
    in its own tables."""
    records = [record for record in peer_table.load(did_reader.tx.connection) if record.heads is not None]
    return {record.name: believed_heads([record], did_reader.tx.charter) or None for record in records}


class _LocalState(NamedTuple):
    """Holds what this database has of the DID."""

    shown: Optional[str]
    row: bool
    parked: dict[str, str]
    differences: list[Difference]
    verdict: Optional[Verdict]
    withheld: list[withheld.Withheld]


def _read_local_state(did_reader: _DidReader, history: DidHistory) -> _LocalState:
    from nsync.rucio_bridge.completeness.verdicts import CurrentVerdicts
    from nsync.rucio_bridge.drift.compare import Comparison

    tx, did = did_reader
    entry = did_reader.tx.catalogue.entries([did_reader.did]).get(did_reader.did)
    differences = list(Comparison(did_reader.tx).differences_of({did_reader.did, *map(fact_of, history.keys)}))
    has_row = did_reader.did in did_reader.tx.rows.read([did_reader.did])
    return _LocalState(
        None if entry is None else shown(getattr(entry, "identity", entry)),
        has_row,
        _parked(did_reader, history),
        differences,
        CurrentVerdicts(tx)({did: entry}).get(did) if isinstance(entry, DidEntry) else None,
        [*withheld.of(tx.connection, [did]), *withheld.in_collection(tx.connection, did, NEWEST)],
    )
