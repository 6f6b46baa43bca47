"""The subcommands of `nsync did` that list DIDs, take them out of this Rucio or the shared
namespace, and decide about the local copies of what others took out."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, groupby, islice
from operator import attrgetter
from shlex import join, quote
from typing import TYPE_CHECKING, Any, Optional

import click

from nsync import exit_codes
from nsync.cli import library, param_types
from nsync.cli.options import examples, json_option, yes_option
from nsync.cli.output import AskingOnStderr, Terminal, as_json, stream_json
from nsync.core.catalogue.entries import time_of
from nsync.core.namespace.keys import PUBLIC, SUSPENDED, Did
from nsync.crdt.clock import Stamp
from nsync.curation.did_list import HERE, DidFilter
from nsync.errors import ConfigError, some_of
from nsync.store.comparisons import INCOMPLETE
from nsync.wording import counted

if TYPE_CHECKING:
    from nsync.curation.withdrawn_data import WithdrawalHolder, WithdrawalReport
    from nsync.rucio_bridge.keeping import KeptFile
    from nsync.rucio_bridge.operations import DeletedFiles, Withdrawn

_STAYS_SHARED = "some of its content stays shared: it is in a shared scope, or in other open data"


@click.command(short_help="Take a foreign DID out of this Rucio.", epilog=examples("nsync did hide atlas.open:run1"))
@click.argument("did", type=param_types.DID)
@json_option()
def hide(did: str, json_: bool) -> None:
    """Take DID (SCOPE:NAME) of another organisation out of this Rucio.

    It stays hidden, whatever others publish about it, until 'nsync did unhide'. The content of a
    hidden collection stays visible. Other instances are not affected. If local rules or users need
    the DID, nothing changes.

    Exit codes: 0 done, 1 failed.
    """
    library.decisions.hide(param_types.did_named(did), Terminal())
    if json_:
        as_json({"did": did, "hidden": True})
    else:
        click.echo(f"{did} is hidden here; 'nsync did unhide {did}' shows it again")


@click.command(short_help="Show a hidden DID in this Rucio again.", epilog=examples("nsync did unhide atlas.open:run1"))
@click.argument("did", type=param_types.DID)
@json_option()
def unhide(did: str, json_: bool) -> None:
    """Show DID (SCOPE:NAME) in this Rucio again, as the shared namespace has it now.

    The node writes it within 30 s.

    Exit codes: 0 done, 1 failed.
    """
    library.decisions.unhide(param_types.did_named(did), Terminal())
    if json_:
        as_json({"did": did, "hidden": False})
    else:
        click.echo(f"the node shows {did} again within 30 s")


@click.command(
    short_help="Take own DIDs out of the shared namespace.",
    epilog=examples("nsync did withdraw --with-content atlas.open:run1", "nsync did withdraw --undo atlas.open:run1"),
)
@click.argument("did", type=param_types.DID_OR_DOI, nargs=-1, required=True)
@click.option("--undo", is_flag=True, help="End the withdrawal, so that DID is shared like any other.")
@click.option(
    "--reason",
    type=param_types.TEXT,
    help="One line for the other operators. It stays in the logs of all members for ever.",
)
@click.option("--with-content", is_flag=True, help="Also withdraw what only DID contains, even in a shared scope.")
@click.option("--delete-files", is_flag=True, help="Also let the reaper delete these files. Implies --with-content.")
@yes_option("Delete the files without asking for confirmation.")
@json_option()
def withdraw(
    did: tuple[str, ...],
    undo: bool,
    reason: Optional[str],
    with_content: bool,
    delete_files: bool,
    yes: bool,
    json_: bool,
) -> None:
    """Take each DID (SCOPE:NAME or a DOI) of this organisation out of the shared namespace, whoever
    holds it.

    It stays out until --undo, and only --delete-files changes this Rucio. What was shared only
    through it leaves too. Members that have a copy, or have attached it, keep their rows and are
    notified. What was signed stays in the logs. 'nsync did withdrawn' shows who still holds the
    data.

    Exit codes: 0 done, 1 failed, a DID is still shared, or a rule keeps a file to delete.
    """
    if undo and (reason or delete_files):
        raise click.UsageError(f"{'--reason' if reason else '--delete-files'} cannot be used with --undo")
    taking_back = library.taking_back.of(did, AskingOnStderr(yes))
    to_delete = taking_back.confirm_deletion() if delete_files else None
    results = taking_back.undo() if undo else taking_back.withdraw(reason or "", with_content or delete_files)
    still_shared = [str(named) for named, result in results.items() if result.shared and not undo]
    deleted = taking_back.delete_files(to_delete) if to_delete and not still_shared else None
    staying = {} if undo else taking_back.staying()
    if json_:
        as_json(_withdraw_json(results, undo, staying, deleted))
    else:
        for named, result in results.items():
            (_print_undone if undo else _print_withdrawn)(str(named), result)
        _print_content(results, staying, deleted)
    if still_shared:
        raise ConfigError(
            f"{some_of(still_shared)} is still in the shared namespace, although its withdrawal is recorded. To see"
            f" who states it, run: nsync explain {quote(still_shared[0])}"
        )
    if deleted is not None and deleted.kept_by:
        raise ConfigError(
            f"these rules still keep some of the files: {', '.join(deleted.kept_by)}. Unlock them, or detach the data"
            " from their collections, and run this command again"
        )


def _withdraw_json(
    results: Mapping[Did, Withdrawn], undo: bool, staying: Mapping[Did, str], deleted: Optional[DeletedFiles]
) -> dict[str, Any]:
    first, *others = (
        {"did": str(did), "withdrawn": not undo, **result._asdict(), "open_here": list(map(str, result.open_here))}
        for did, result in results.items()
    )
    answer = {**first, "others": others, "staying": [{"did": str(did), "why": why} for did, why in staying.items()]}
    return answer if deleted is None else {**answer, "deleted": deleted._asdict()}


def _print_content(dids: Iterable[Did], staying: Mapping[Did, str], deleted: Optional[DeletedFiles]) -> None:
    for why, alike in groupby(sorted(staying, key=staying.__getitem__), staying.get):
        click.echo(f"some of its content stays shared, since it {why}: {some_of(list(map(str, alike)))}")
        if why == library.taking_back.IN_SHARED_SCOPE:
            click.echo(f"to take that too, run: nsync did withdraw --with-content {join(map(str, dids))}")
    if deleted is not None:
        click.echo(f"Rucio's reaper now deletes {counted(deleted.replicas, 'replica')}, which no undo brings back")


def _print_undone(did: str, result: Withdrawn) -> None:
    later = "will be shared when it is PUBLIC, or in a PUBLIC collection or a shared scope"
    state = "is shared again" if result.shared else later
    click.echo(f"the withdrawal is undone: {did} {state}")


def _print_withdrawn(did: str, result: Withdrawn) -> None:
    if result.shared:
        return
    undo = f"'nsync did withdraw --undo {did}' ends the withdrawal"
    click.echo(f"{did} is withdrawn; if it was ever shared, the node notifies the peers. {undo}")
    click.echo("'nsync did withdrawn' shows which members still hold its rows or files")
    if did in map(str, result.open_here):
        click.echo(f"the users of this Rucio still see it as open data: make {did} SUSPENDED")
    if parents := ", ".join(open_did for open_did in map(str, result.open_here) if open_did != did):
        click.echo(f"the users of this Rucio still see it in the open data {parents}: suspend that, or detach it")


@click.command(short_help="List the withdrawn DIDs.", epilog=examples("nsync did withdrawn"))
@json_option()
def withdrawn(json_: bool) -> None:
    """List the DIDs that 'nsync did withdraw' keeps out of the shared namespace, with what each
    other instance still holds of them. Also list what others have withdrawn and this Rucio holds.

    Exit codes: 0 done, 1 failed.
    """
    instance = library.listings.instance_name()
    own, of_others = library.listings.withdrawn_dids()
    if json_:
        as_json({"instance": instance, "withdrawn": _withdrawals_json(own), "held_here": _withdrawals_json(of_others)})
        return
    if not own and not of_others:
        click.echo("nothing is withdrawn")
    _print_withdrawals(own)
    if of_others:
        click.echo("withdrawn by other organisations, and still in this Rucio (see 'nsync conflict list'):")
        _print_withdrawals(of_others)


def _withdrawals_json(reports: Iterable[WithdrawalReport]) -> list[dict[str, Any]]:
    return [
        {**report._asdict(), "did": str(report.did), "holders": [holder._asdict() for holder in report.holders]}
        for report in reports
    ]


def _print_withdrawals(reports: Iterable[WithdrawalReport]) -> None:
    for report in reports:
        reason = f"  reason: {report.reason}" if report.reason else ""
        click.echo(f"{report.did}  since {time_of(Stamp(report.since_ms, 0))}{reason}")
        for holder in report.holders:
            click.echo(f"  {holder.instance}  {_holding(holder)}")
        if report.holds_shared:
            click.echo(f"  {_STAYS_SHARED}; copies of that are not counted")


def _holding(holder: WithdrawalHolder) -> str:
    if holder.dids is None or holder.files is None:
        return f"cannot tell: {holder.why}"
    if not holder.dids:
        return "holds nothing"
    return f"holds the rows of {counted(holder.dids, 'DID')} and the bytes of {counted(holder.files, 'file')}"


@click.command(
    short_help="List the copies that replication rules keep.",
    epilog=examples("nsync did kept", "nsync did kept atlas.open:run1"),
)
@click.argument("did", type=param_types.DID, required=False)
@json_option()
def kept(did: Optional[str], json_: bool) -> None:
    """List the local copies that replication rules keep although another instance took the files
    out of their collections: all, or those of the file or collection DID.

    A copy stays until the owner ends the rule, or until 'nsync did release'.

    Exit codes: 0 done, 1 failed, 4 a listed copy may be the last one in the federation.
    """
    instance = library.listings.instance_name()
    has_any = has_last_copy = False

    def files() -> Iterator[KeptFile]:
        """Yields the files, and notes what is among them. They can be too many to be collected."""
        nonlocal has_any, has_last_copy
        for file in library.listings.kept_files(None if did is None else param_types.did_named(did), Terminal()):
            has_any = True
            has_last_copy = has_last_copy or file.may_be_last
            yield file

    if json_:
        stream_json({"instance": instance}, "kept", (file._asdict() for file in files()))
    else:
        _print_kept(files())
        if not has_any:
            click.echo("nothing is kept" if did is None else f"nothing is kept for {did}")
    if has_last_copy:
        raise SystemExit(exit_codes.ATTENTION)


def _print_kept(kept_files: Iterable[KeptFile]) -> None:
    heading_of = attrgetter("rule", "account", "rule_did", "dataset")
    for (rule, account, rule_did, dataset), files in groupby(kept_files, heading_of):
        click.echo(f"rule {rule} of {account}, made for {rule_did}, keeps in {dataset}:")
        for file in files:
            why = f"taken out of {file.taken_from} by changeset {file.changeset} at {time_of(Stamp(file.since_ms, 0))}"
            warning = "  MAY BE THE LAST COPY" if file.may_be_last else ""
            if file.withdrawn:
                warning = "  WITHDRAWN BY ITS HOME"
            click.echo(f"  {file.did}  at {', '.join(file.rses) or 'no RSE'}  {why}{warning}")


@click.command(short_help="Release kept copies.", epilog=examples("nsync did release atlas.open:run1"))
@click.argument("dids", type=param_types.DID, nargs=-1, required=True)
@click.option("--last-copies", is_flag=True, help="Also release what may be the last copy in the federation.")
@json_option()
def release(dids: tuple[str, ...], last_copies: bool, json_: bool) -> None:
    """Release kept copies: of the files DIDS, or all that the rules on the collections DIDS keep.

    The command first notifies the other holders, and reads another copy of each file from their
    storage.

    This affects the rules of all accounts, including locked rules; a file is counted once per rule.
    Rucio's judge then removes the locks, and the reaper may delete the files unless another rule
    protects them.

    Exit codes: 0 done, 1 failed and nothing is released.
    """
    database, named = library.mirrors.here().database, list(map(param_types.did_named, dids))
    library.decisions.warn_of_unknown(database.charter, named, Terminal())
    result = library.releasing.release_kept(database, list(map(str, named)), Terminal(), last_copies)
    if json_:
        as_json({"released": result.files, "last_copies": result.last})
    else:
        last = f", {result.last} of them perhaps the last copies" if result.last else ""
        click.echo(f"files released: {result.files}{last}. Rucio's judge removes their locks")


@click.command(short_help="Look for the bytes of replicas that came back.", epilog=examples("nsync did confirm"))
@click.option(
    "--tape",
    "tapes",
    multiple=True,
    metavar="RSE",
    type=param_types.NAME,
    help="A tape RSE whose files you have confirmed yourself, for example in a dump.",
)
@json_option()
def confirm(tapes: tuple[str, ...], json_: bool) -> None:
    """Verify your replicas whose rows were restored from a backup or from the log, so that the
    intact ones count as copies again. Nothing is recalled from tape.

    Exit codes: 0 all are confirmed, 1 failed, 4 some are not.
    """
    result = library.unconfirmed.confirm(library.mirrors.here().database, Terminal(), tapes)
    if json_:
        as_json(result._asdict())
    else:
        click.echo(f"replicas confirmed: {result.confirmed}, not confirmed: {result.unconfirmed}")
    if result.unconfirmed:
        Terminal().warn("'nsync verify' lets Rucio fetch missing public files again, if a rule asks for them")
        raise SystemExit(exit_codes.ATTENTION)


# ---- `nsync did list` and `nsync did withheld`: list what has arrived here, and what cannot leave.


STATES = {"public": PUBLIC, "suspended": SUSPENDED}


@click.command(
    "list",
    short_help="List open data, and whether this Rucio has them.",
    epilog=examples("nsync did list --home atlas", "nsync did list --here incomplete"),
)
@click.option("--home", type=param_types.NAME, help="Only the scopes of this organisation.")
@click.option("--scope", type=param_types.NAME, help="Only this scope.")
@click.option("--doi", type=param_types.NAME, help="Only the record with this DOI, in any form.")
@click.option("--state", type=click.Choice(tuple(STATES)), help="Only open data in this state.")
@click.option("--here", type=click.Choice(HERE), help="Filter by the state in this Rucio.")
@click.option("--all", "all_", is_flag=True, help="Include files, and shared data that are not open data.")
@json_option()
def list_(
    home: Optional[str],
    scope: Optional[str],
    doi: Optional[str],
    state: Optional[str],
    here: Optional[str],
    all_: bool,
    json_: bool,
) -> None:
    """List open data: where they come from, and whether this Rucio has them.

    Data that have not arrived yet are not listed. The state in this Rucio is one of these:

    \b
      complete      the files and shared metadata are as at the home, and readable
      incomplete    they are not; 'nsync did status SCOPE:NAME' has the details
      not compared  nobody knows yet
      parked        this Rucio cannot take it; 'nsync conflict show' says why
      hidden        'nsync did hide' took it out of this Rucio

    Exit codes: 0 done, 1 failed.
    """
    instance = library.listings.instance_name()
    dids = library.listings.dids(DidFilter(home, scope, STATES.get(state or ""), here, all_, doi), Terminal())
    if json_:
        stream_json({"instance": instance}, "dids", ({**listed._asdict(), "did": str(listed.did)} for listed in dids))
        return
    for listed in dids:
        cause = f" ({listed.cause})" if listed.here == INCOMPLETE else ""
        state = SUSPENDED if listed.opendata == SUSPENDED else (listed.opendata or "shared").lower()
        click.echo(f"{listed.did}  {listed.type.lower()}  {state}  {listed.origin}  {listed.here}{cause}")


@click.command(short_help="List what cannot be shared, and why.", epilog=examples("nsync did withheld"))
@json_option()
def withheld(json_: bool) -> None:
    """List the files and values of shared data that cannot be shared: the DID, the field, the
    reason, and what to do.

    They stay unchanged in this Rucio, and other members still show what was shared before. Private
    metadata and drafts are not listed.

    Exit codes: 0 nothing is withheld, 1 failed, 4 something is.
    """
    instance, rest = library.listings.instance_name(), library.listings.withheld_values()
    first = list(islice(rest, 1))
    if json_:
        stream_json({"instance": instance}, "withheld", (row.as_json() for row in chain(first, rest)))
    elif not first:
        click.echo("nothing is withheld")
    else:
        for row in chain(first, rest):
            click.echo(f"{row}\n  to do: {row.fix}")
    if first:
        raise SystemExit(exit_codes.ATTENTION)
