"""The commands `nsync did withdraw` and `nsync did withdrawn`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import groupby
from shlex import join, quote
from typing import TYPE_CHECKING, Any, Optional

import click

from nsync.cli import library, param_types
from nsync.cli.options import examples, json_option, yes_option
from nsync.cli.output import AskingOnStderr, as_json
from nsync.common.wording import counted
from nsync.core.catalogue.entries import time_of
from nsync.core.namespace.keys import Did
from nsync.crdt.clock import Stamp
from nsync.errors import ConfigError, some_of

if TYPE_CHECKING:
    from nsync.curation.withdrawn_data import WithdrawalHolder, WithdrawalReport
    from nsync.rucio_bridge.withdrawal.deleting import DeletedFiles
    from nsync.rucio_bridge.withdrawal.deletion_plan import DeletionPlan
    from nsync.rucio_bridge.withdrawal.transfers import Transfer
    from nsync.rucio_bridge.withdrawal.withdrawing import Withdrawn

_STAYS_SHARED = "some of its content stays shared: it is in a shared scope, or in other open data"


@click.command(
    short_help="Take own DIDs out of the shared namespace.",
    epilog=examples("nsync did withdraw --with-content atlas.open:run1", "nsync did withdraw --undo atlas.open:run1"),
)
@click.argument("did", type=param_types.DID_OR_DOI, nargs=-1, required=True)
@click.option("--undo", is_flag=True, help="End the withdrawal, so that DID can be shared again.")
@click.option(
    "--reason",
    type=param_types.TEXT,
    help="One line for the other operators. It stays in the logs of all members for ever.",
)
@click.option(
    "--with-content",
    is_flag=True,
    help="Also withdraw its content in shared scopes, unless another collection needs it.",
)
@click.option(
    "--delete-files",
    is_flag=True,
    help="Also let Rucio's reaper delete the files from your storage. Implies --with-content.",
)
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
    """Take each DID (SCOPE:NAME or a DOI) of this organisation out of the shared namespace, even if
    another member's collection contains it.

    The DID stays withdrawn until --undo. Its content is withdrawn too, unless that is in other open
    data or in a shared scope. Without --delete-files, the users of this Rucio can still read the
    data, even after a suspension. To stop showing a record to them as PUBLIC, run 'rucio opendata
    did update --state suspended DID'.

    Members that have a copy, or have attached the DID to a collection, keep their rows and are
    notified. Published names, checksums and metadata stay in the logs of all members. 'nsync did
    withdrawn' shows who still holds the data.

    --delete-files lists the files, and asks for confirmation. It does not delete files that other
    collections need.

    Exit codes: 0 done, 1 failed. It also fails if a DID is still shared, if a rule or an RSE
    prevents the deletion of a file, or if a transfer may bring one back.
    """
    if undo and (reason or delete_files):
        raise click.UsageError(f"{'--reason' if reason else '--delete-files'} cannot be used with --undo")
    taking_back = library.taking_back.of(did, AskingOnStderr(yes))
    plan = taking_back.confirm_deletion(reason or "") if delete_files else None
    results = taking_back.undo() if undo else taking_back.withdraw(reason or "", with_content or delete_files)
    still_shared = [str(named) for named, result in results.items() if result.shared and not undo]
    deleted = taking_back.delete_files(plan) if plan and not still_shared else None
    staying = {} if undo else taking_back.staying()
    if json_:
        answer = _withdraw_json(results, undo, staying)
        as_json({**answer, "deleted": _deleted_json(plan, deleted)} if plan and deleted else answer)
    else:
        for named, result in results.items():
            (_print_undone if undo else _print_withdrawn)(str(named), result)
        _print_content(results, staying, deleted)
        if not undo and not delete_files and not taking_back.names_a_twin():
            click.echo("no file is deleted from your storage; for secret files, run this again with --delete-files")
    if still_shared:
        raise ConfigError(
            f"{some_of(still_shared)} is still in the shared namespace, although its withdrawal is recorded. To see "
            f"who still publishes it, run: nsync explain {quote(still_shared[0])}"
        )
    if plan and deleted and (failure := library.deletion_texts.failure(plan, deleted)):
        raise ConfigError(failure)


def _withdraw_json(results: Mapping[Did, Withdrawn], undo: bool, staying: Mapping[Did, str]) -> dict[str, Any]:
    first, *others = (
        {"did": str(did), "withdrawn": not undo, **result._asdict(), "open_here": list(map(str, result.open_here))}
        for did, result in results.items()
    )
    return {**first, "others": others, "staying": [{"did": str(did), "why": why} for did, why in staying.items()]}


def _deleted_json(plan: DeletionPlan, deleted: DeletedFiles) -> dict[str, Any]:
    return {
        "dids": sorted(map(str, plan.choice.going)),
        "leaving": sorted(map(str, plan.leaving)),
        "rules": [rule.id for rule in plan.rules],
        "spared": [{"did": str(did), "why": why} for did, why in sorted(plan.choice.spared.items())],
        "affected": list(map(str, plan.affected)),
        "elsewhere": plan.elsewhere,
        "replicas": deleted.replicas,
        "marked": list(map(str, deleted.marked)),
        "kept_by": deleted.kept_by,
        "undeletable": [{"rse": rse, "why": why} for rse, why in deleted.undeletable.items()],
        "stopped": deleted.stopped,
        "expired": deleted.expired,
        "transfers": _transfers_json(deleted.transfers),
    }


def _transfers_json(transfers: Iterable[Transfer]) -> list[dict[str, str]]:
    return [
        {"did": str(did), "rse": rse, "url": url, "server": server, "job": job}
        for did, rse, _, url, server, job in transfers
    ]


def _print_content(dids: Iterable[Did], staying: Mapping[Did, str], deleted: Optional[DeletedFiles]) -> None:
    for why, alike in groupby(sorted(staying, key=staying.__getitem__), staying.get):
        click.echo(f"some of its content stays shared, since it {why}: {some_of(list(map(str, alike)))}")
        if why == library.taking_back.IN_SHARED_SCOPE:
            click.echo(f"to withdraw that content too, run: nsync did withdraw --with-content {join(map(str, dids))}")
    if deleted is not None:
        click.echo(f"marked for Rucio's reaper: {counted(deleted.replicas, 'replica')}, which no undo brings back")
        click.echo("'nsync did withdrawn' names your RSEs until the reaper has deleted these replicas")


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
        click.echo(
            f"the users of this Rucio still see it as open data; to end that, run:"
            f" rucio opendata did update --state suspended {quote(did)}"
        )
    if parents := ", ".join(open_did for open_did in map(str, result.open_here) if open_did != did):
        click.echo(
            f"the users of this Rucio still see it in the open data {parents}:"
            f" suspend that collection, or detach {did} from it"
        )


@click.command(short_help="List the withdrawn DIDs.", epilog=examples("nsync did withdrawn"))
@click.option(
    "--check",
    type=param_types.DID,
    metavar="DID",
    help="Print nothing, and fail unless this foreign DID and all that its rules keep are withdrawn.",
)
@json_option()
def withdrawn(check: Optional[str], json_: bool) -> None:
    """List the DIDs that 'nsync did withdraw' keeps out of the shared namespace, with the rows and
    files that each other instance still has of them. Also list what others have withdrawn and this
    Rucio still has.

    Exit codes: 0 done, 1 failed.
    """
    if check is not None:
        if json_:
            raise click.UsageError("--check answers by its exit code, so leave out --json")
        library.listings.require_withdrawn(param_types.did_named(check))
        return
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
        {
            **report._asdict(),
            "did": str(report.did),
            "holders": [holder._asdict() for holder in report.holders],
            "transfers": _transfers_json(report.transfers),
            "archives": list(map(str, report.archives)),
            "spared": list(map(str, report.spared)),
        }
        for report in reports
    ]


def _print_withdrawals(reports: Iterable[WithdrawalReport]) -> None:
    for report in reports:
        reason = f"  reason: {report.reason}" if report.reason else ""
        click.echo(f"{report.did}  since {time_of(Stamp(report.since_ms, 0))}{reason}")
        for holder in report.holders:
            click.echo(f"  {holder.instance}  {_holding(holder)}")
        if report.deleting_at:
            click.echo(f"  your reaper has yet to delete files at {', '.join(report.deleting_at)}")
        if report.stored_at:
            click.echo(
                f"  your own storage still has files at {', '.join(report.stored_at)}; if they are secret, run:"
                f" nsync did withdraw --delete-files {join(map(str, (report.did, *report.spared)))}"
            )
        for transfer in report.transfers:
            click.echo(f"  a transfer may leave an unregistered file: {library.deletion_texts.destination(transfer)}")
        if report.archives:
            click.echo(f"  your copy of an archive has its bytes: {some_of(list(map(str, report.archives)))}")
        if report.holds_shared:
            click.echo(f"  {_STAYS_SHARED}; copies of that are not counted")


def _holding(holder: WithdrawalHolder) -> str:
    if holder.dids is None or holder.files is None:
        return f"cannot tell: {holder.why}"
    if not holder.dids:
        return "holds nothing"
    return f"holds the rows of {counted(holder.dids, 'DID')} and the bytes of {counted(holder.files, 'file')}"
