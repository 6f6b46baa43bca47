"""The subcommands of `nsync did` that list DIDs, take them out of this Rucio, and decide about the
local copies of what others took out."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, groupby, islice
from operator import attrgetter
from typing import TYPE_CHECKING, Optional

import click

from nsync.cli import library, param_types
from nsync.cli.options import examples, json_option, yes_option
from nsync.cli.output import AskingOnStderr, Terminal, as_json, stream_json
from nsync.common import exit_codes
from nsync.core.catalogue.entries import time_of
from nsync.core.namespace.keys import PUBLIC, SUSPENDED
from nsync.crdt.clock import Stamp
from nsync.curation.did_list import HERE, DidFilter
from nsync.store.comparisons import INCOMPLETE

if TYPE_CHECKING:
    from nsync.rucio_bridge.incoming.keeping import KeptFile


@click.command(short_help="Take a foreign DID out of this Rucio.", epilog=examples("nsync did hide atlas.open:run1"))
@click.argument("did", type=param_types.DID)
@yes_option()
@json_option()
def hide(did: str, yes: bool, json_: bool) -> None:
    """Take DID (SCOPE:NAME) of another organisation out of this Rucio.

    It stays hidden, whatever others publish about it, until 'nsync did unhide'. The content of a
    hidden collection stays visible. Other instances are not affected. The command fails if a local
    rule or collection needs the DID. It asks for confirmation if the DID is in a foreign collection
    that is itself in a local one. For your own data, use 'nsync did withdraw'.

    Exit codes: 0 done, 1 failed.
    """
    library.decisions.hide(param_types.did_named(did), AskingOnStderr(yes))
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
    short_help="List the copies that replication rules keep.",
    epilog=examples("nsync did kept", "nsync did kept atlas.open:run1"),
)
@click.argument("did", type=param_types.DID, required=False)
@json_option()
def kept(did: Optional[str], json_: bool) -> None:
    """List the local copies that replication rules keep although another instance took the files
    out of their collections: all, or those of the file or collection DID.

    A copy stays until the rule's account ends the rule, or until 'nsync did release'.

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
            if not file.changeset:
                why = "the changeset is not known"
            warning = "  MAY BE THE LAST COPY" if file.may_be_last else ""
            if file.withdrawn:
                warning = "  WITHDRAWN BY ITS HOME"
            click.echo(f"  {file.did}  at {', '.join(file.rses) or 'no RSE'}  {why}{warning}")


@click.command(short_help="Unlock kept copies.", epilog=examples("nsync did release atlas.open:run1"))
@click.argument("dids", type=param_types.DID, nargs=-1, required=True)
@click.option("--last-copies", is_flag=True, help="Also unlock what may be the last copy in the federation.")
@click.option("--withdrawn", is_flag=True, help="Unlock only files that their home has withdrawn, even last copies.")
@yes_option("With --withdrawn: do not ask at a terminal before unlocking last copies.")
@json_option()
def release(dids: tuple[str, ...], last_copies: bool, withdrawn: bool, yes: bool, json_: bool) -> None:
    """Unlock the copies that 'nsync did kept' lists. DIDS are files, or collections whose rules
    keep files.

    The command first notifies the other holders, and reads another copy of each file from their
    storage.

    This affects the rules of all accounts, including locked rules; a file is counted once per rule.
    Rucio's judge then removes the locks, and the reaper may delete the files unless another rule
    protects them.

    Exit codes: 0 done, 1 failed and nothing is unlocked.
    """
    database, named = library.mirrors.here().database, list(map(param_types.did_named, dids))
    library.decisions.warn_of_unknown(database.charter, named, Terminal())
    result = library.releasing.release_kept(
        database, list(map(str, named)), Terminal(yes), last_copies, only_withdrawn=withdrawn
    )
    if json_:
        as_json({"released": result.files, "last_copies": result.last})
    else:
        last = f", of which {result.last} may have no other copy" if result.last else ""
        click.echo(f"files unlocked: {result.files}{last}. Rucio's judge removes their locks")


@click.command(short_help="Look for the bytes of restored replicas.", epilog=examples("nsync did confirm"))
@click.option(
    "--tape",
    "tapes",
    multiple=True,
    metavar="RSE",
    type=param_types.NAME,
    help="A tape RSE whose files you have confirmed yourself, for example in a dump.",
)
@yes_option()
@json_option()
def confirm(tapes: tuple[str, ...], yes: bool, json_: bool) -> None:
    """Verify your replicas whose rows were restored from a backup or from the log, so that the
    intact ones count as copies again. Nothing is recalled from tape. After a restore, readers are
    refused until the node has caught up with a peer. If it has not, the command first asks whether
    to show them the restored data anyway.

    Exit codes: 0 all are confirmed, 1 failed or readers are still refused, 4 some are not
    confirmed.
    """
    result = library.unconfirmed.confirm(library.mirrors.here().database, AskingOnStderr(yes), tapes)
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
    metadata and drafts are not listed. If a mistyped option of rucio.cfg stops all new data from
    being shared, the list names it. It also counts the changes that the node has not read yet.

    Exit codes: 0 nothing is withheld, 1 failed, 4 something is.
    """
    instance, rest = library.listings.instance_name(), library.listings.withheld_values()
    first, others = list(islice(rest, 1)), library.listings.unlisted_waits()
    is_withheld = bool(first) or any(not wait.is_passing for wait in others)
    if json_:
        head = {"instance": instance, "waiting": [wait.as_json() for wait in others]}
        stream_json(head, "withheld", (row.as_json() for row in chain(first, rest)))
    else:
        for row in chain(first, rest):
            click.echo(f"{row}\n  to do: {row.fix}")
        if not is_withheld:
            click.echo("nothing is withheld")
        for wait in others:
            click.echo(wait.lines())
    if is_withheld:
        raise SystemExit(exit_codes.ATTENTION)
