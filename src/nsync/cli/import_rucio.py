"""`nsync import rucio`: takes the open data of another Rucio (docs/operator/importing_rucio.md)."""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Optional

import click
from click.core import ParameterSource

from nsync.cli import library, param_types, preview
from nsync.cli.options import examples, json_option
from nsync.cli.output import REFUSALS_MAX, Terminal, as_json, more_refusals
from nsync.common import exit_codes
from nsync.common.wording import counted, printable

if TYPE_CHECKING:
    from nsync.importing.remote.remotes import RemoteImport, RemoteOptions
    from nsync.importing.remote.report import RoundReport
    from nsync.importing.writer.items import ImportOutcome

PROGRESS_S = 5.0
"""How often the progress is printed."""
EVERY_S, FOLLOWING_PER_S = 300, 10.0
"""The pause and the requests a second with --follow, unless others are given."""
PASSWORD = "NSYNC_PASSWORD"  # noqa: S105 - the name of a variable

_RESULTS = ("created", "changed", "unchanged", "removed", "skipped", "waiting", "refused", "failed")
_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)


@click.command(
    epilog=examples(
        "nsync import rucio https://rucio.example.org --client-config rucio.cfg --dry-run",
        "nsync import rucio https://rucio.example.org --cert proxy.pem --follow",
        "nsync import rucio https://rucio.example.org --token-file token --select rse --rse OPEN_DISK --publish",
    )
)
@click.argument("url", type=param_types.URL)
@click.option("--client-config", type=_FILE, help="Log in to the source with the settings in this client rucio.cfg.")
@click.option("--account", type=param_types.HEADER, help="The account at the source. It needs no privileges.")
@click.option(
    "--user", type=param_types.HEADER, help=f"Log in with this user name, and --password-file or ${PASSWORD}."
)
@click.option("--password-file", type=_FILE, help="The file with the password.")
@click.option("--cert", type=_FILE, help="Log in with this X.509 certificate or proxy.")
@click.option("--key", type=_FILE, help="The key of the certificate, if it is in a separate file.")
@click.option("--token-file", type=_FILE, help="Use the token in this file. It is read again when it has expired.")
@click.option("--vo", type=param_types.HEADER, help="The VO, if the source has several.")
@click.option("--auth-url", type=param_types.URL, help="The source's authentication server. Default: URL.")
@click.option(
    "--ca",
    type=click.Path(exists=True, path_type=Path),
    help="The file or directory with the CA certificates for the source.",
)
@click.option(
    "--select",
    type=click.Choice(["open-data", "scope", "rse"]),
    default="open-data",
    show_default=True,
    help="Import PUBLIC data, all collections in --scope, or data with rules at --rse.",
)
@click.option(
    "--scope", "scopes", type=param_types.HEADER, multiple=True, help="Select only in this scope. May be repeated."
)
@click.option(
    "--rse",
    type=param_types.HEADER,
    default="OpenData=True",
    show_default=True,
    help="The publicly readable RSEs of the source.",
)
@click.option(
    "--scheme", "schemes", type=param_types.HEADER, multiple=True, help="Import only this protocol. May be repeated."
)
@click.option(
    "--publish",
    is_flag=True,
    help="Publish data that have no open-data state at the source. They stay in all members' logs permanently.",
)
@click.option(
    "--no-states",
    "ignores_states",
    is_flag=True,
    help="Do not query open-data states; for a source that does not serve /opendata.",
)
@click.option(
    "--prefix", type=param_types.SCOPE_PREFIX, help="Add this prefix to each scope that is not your organisation's."
)
@click.option(
    "--rename", "renames", type=param_types.RENAMING, multiple=True, help="Give a scope or RSE another name here."
)
@click.option(
    "--metadata",
    type=click.Choice(["columns", "collections", "all"]),
    default="collections",
    show_default=True,
    help="Which metadata to import: the columns of collections, also their JSON keys, or also all metadata of files.",
)
@click.option("--name", type=param_types.SOURCE, help="The local name of the source. Default: its host and VO.")
@click.option("--owner", type=param_types.HEADER, default="root", show_default=True, help="Who owns the new DIDs here.")
@click.option("--follow", is_flag=True, help="Run continuously, and import changes, suspensions and removals.")
@click.option("--every", type=click.IntRange(1, 7 * 86_400), help=f"Seconds between rounds. Default: {EVERY_S}.")
@click.option(
    "--rate",
    type=param_types.Quantity("a number of requests per second", 0.01, 10_000),
    help=f"Requests per second. Default: {FOLLOWING_PER_S:g} with --follow.",
)
@click.option("--parallel", type=click.IntRange(1, 16), default=4, show_default=True, help="Concurrent requests.")
@click.option(
    "--timeout",
    type=param_types.Quantity("a number of seconds", 0.1, 86_400),
    default=300,
    show_default=True,
    help="Seconds to wait for data from the source.",
)
@click.option(
    "--max-removals",
    metavar="PERCENT",
    type=param_types.Quantity("a percentage", 0, 100),
    default=10,
    show_default=True,
    help="Require approval if more than this percentage of the collections, files or replicas is removed in a day.",
)
@click.option("--dry-run", is_flag=True, help="Show what would happen and be published, and change nothing.")
@click.option("--print-unit", is_flag=True, help="With --follow: only print a systemd unit for this command.")
@json_option("Print JSON; with --follow one line for each round.")
def rucio(print_unit: bool, json_: bool, **given: Any) -> None:
    """Import the open data of the Rucio at URL through its REST API. The source is only read.

    Each dataset is written atomically, with its files, metadata, document, DOI and the replicas at
    --rse. Data are removed only if the source confirms that they are gone.

    It is no failure if a DID is skipped as a draft or by the selection, or if an RSE is left out
    whose files have other replicas. Each of these is reported.

    Exit codes: 0 imported, 1 failed, 2 wrong usage, 3 some DIDs could not be read or are reopened
    at the source (run it again), 4 something is refused or incomplete, an option names what the
    source lacks, or removals need approval, 5 the source does not answer, 130 interrupted.
    """
    _check_usage(given, print_unit)
    options = _options(given)
    if print_unit:
        click.echo(library.remotes.unit_text(_arguments(click.get_current_context())), nl=False)
        return
    if options.every_s is not None:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(exit_codes.OK))
    job = library.remotes.RemoteImport(options, Terminal(json_))
    printer = _RoundPrinter(job, json_)
    try:
        with printer.progress(), closing(job.rounds(printer.begin)) as rounds:
            for report in rounds:
                printer.end(report)
    except KeyboardInterrupt:
        click.echo("Stopped. Run the same command to resume.", err=True)
        sys.exit(exit_codes.INTERRUPTED)
    sys.exit(_exit_code(report))


def _check_usage(given: dict[str, Any], print_unit: bool) -> None:
    select = given["select"]
    rules = (
        (select == "scope" and not given["scopes"], "--select scope needs --scope"),
        (select == "open-data" and given["publish"], "--publish needs --select scope or --select rse"),
        (select == "open-data" and given["ignores_states"], "--no-states needs --select scope or --select rse"),
        (not given["follow"] and (given["every"] or print_unit), "--every and --print-unit need --follow"),
        (given["follow"] and given["dry_run"], "--dry-run does one round; leave out --follow"),
        (print_unit and given["user"] and not given["password_file"], "a service needs --password-file"),
        (len({new for _, new in given["renames"]}) < len(given["renames"]), "--rename gives one name twice"),
    )
    for is_broken, text in rules:
        if is_broken:
            raise click.UsageError(text)


def _options(given: dict[str, Any]) -> RemoteOptions:
    """Turns the values of the command's parameters into the options of the import."""
    remotes, follows = library.remotes, given["follow"]
    password = _password(given["user"], given["password_file"])
    # The fields of the login and of the choice have the names of the parameters.
    values = {**given, "password": password, "grid_ca": None, "prefix": given["prefix"] or ""}
    login = remotes.SourceLogin._make(values[name] for name in remotes.SourceLogin._fields)
    per_s = given["rate"] or (FOLLOWING_PER_S if follows else None)
    return remotes.RemoteOptions(
        given["url"],
        remotes.completed(login, given["url"], given["client_config"]),
        remotes.SourceChoice._make(values[name] for name in remotes.SourceChoice._fields),
        remotes.RequestLimits(given["parallel"], per_s, given["timeout"]),
        given["name"],
        given["owner"],
        given["max_removals"],
        given["dry_run"],
        given["every"] or (EVERY_S if follows else None),
    )


def _password(user: Optional[str], password_file: Optional[Path]) -> Optional[str]:
    """Returns the password of `user` from the environment. If there is neither that nor a file, it
    asks for it at a terminal."""
    if not user:
        return None
    password = os.environ.get(PASSWORD) or None
    if password is None and not password_file and sys.stdin and sys.stdin.isatty():
        password = click.prompt(f"Password of {user}", hide_input=True, err=True)
    return password


def _arguments(context: click.Context) -> list[str]:
    """Returns the arguments that were typed, with whole paths and without --print-unit."""
    arguments = [context.params["url"]]
    for option in context.command.params[1:]:  # the first one is the URL
        name = str(option.name)
        if name != "print_unit" and context.get_parameter_source(name) == ParameterSource.COMMANDLINE:
            values = context.params[name] if option.multiple else [context.params[name]]
            arguments += [_as_typed(option.opts[0], value) for value in values]
    return arguments


def _as_typed(option: str, value: Any) -> str:
    if value is True:
        return option
    if isinstance(value, Path):
        return f"{option}={value.absolute()}"
    if isinstance(value, tuple):  # --rename OLD=NEW
        return f"{option}={'='.join(value)}"
    return f"{option}={value}"


def _exit_code(report: RoundReport) -> int:
    if report.error is not None:
        return exit_codes.UNREACHABLE if report.is_unreachable else exit_codes.FAILED
    is_incomplete = report.results["refused"] or report.lacking or report.nowhere or report.hidden
    if is_incomplete or any(report.waiting) or report.is_empty:
        return exit_codes.ATTENTION
    return exit_codes.UNFINISHED if report.results["failed"] or report.is_unfinished else exit_codes.OK


class _RoundPrinter:
    """Prints outcomes, progress and sums. With --follow, what a round has said is not repeated by
    the next one."""

    def __init__(self, job: RemoteImport, json_: bool) -> None:
        self._job, self._options, self._is_json = job, job.options, json_
        self._report: Optional[RoundReport] = None
        self._outcomes: list[dict[str, Any]] = []
        self._said: set[str] = set()
        self._said_before: set[str] = set()

    def begin(self) -> RoundReport:
        self._outcomes, self._said, self._said_before = [], set(), self._said
        self._report = library.remotes.RoundReport(self._tell)
        return self._report

    @contextmanager
    def progress(self) -> Iterator[None]:
        def tell() -> None:
            while not ended.wait(PROGRESS_S):
                if (report := self._report) is not None:
                    done = f"{report.done} of {report.due} DIDs, {counted(report.files_read(), 'file')} read"
                    requests = counted(self._job.calls.connection.requests, "request")
                    click.echo(f"{done if report.due else 'listing what is selected'}, {requests}", err=True)

        ended = threading.Event()
        threading.Thread(target=tell, daemon=True).start()
        try:
            yield
        finally:
            ended.set()

    def end(self, report: RoundReport) -> None:
        self._report = None
        if self._is_json and self._options.every_s is None:
            as_json(self._as_json(report))
        elif self._is_json:
            click.echo(json.dumps(self._as_json(report)))
        else:
            self._print_lists(report)
        for text in report.warnings:
            self._once(f"Warning: {text}", err=True)
        for did, cause in report.hidden.items():
            verb = "would be" if self._options.dry_run else "is"
            self._once(f"Warning: {did} {verb} SUSPENDED here until its import succeeds, since {cause}", err=True)
        for line in self._summary(report):
            click.echo(printable(line), err=True)

    def _print_lists(self, report: RoundReport) -> None:
        if report.results["refused"] > REFUSALS_MAX:
            self._once(more_refusals(report.results["refused"]))
        for did, changes in report.corrected.items():
            result = "would be corrected" if self._options.dry_run else "corrected"
            click.echo(printable(f"{did}  {result}  {'; '.join(changes)}"))
        if report.preview is not None and report.error is None:
            preview.print_import(report.preview)

    def _tell(self, outcome: ImportOutcome) -> None:
        """Prints the outcome of one DID, or collects it for the JSON at the end of the round."""
        if outcome.result == "unchanged" and not outcome.notes:
            return
        if self._is_json:
            notes = [{"code": code, "text": text} for code, text in outcome.notes]
            said = {"did": str(outcome.did), "result": outcome.result, "files": outcome.files}
            self._outcomes.append({**said, "changes": list(outcome.changes), "problems": notes})
        elif outcome.result in ("created", "changed", "removed"):
            size = [counted(outcome.files, "file")] if outcome.files else []
            what = [*(outcome.changes if outcome.result == "changed" else size), *(text for _, text in outcome.notes)]
            result = f"would be {outcome.result}" if self._options.dry_run else outcome.result
            click.echo(printable(f"{outcome.did}  {result}  {'; '.join(what)}".rstrip()))
        elif outcome.result != "refused" or (self._report and self._report.results["refused"] <= REFUSALS_MAX):
            self._once(f"{outcome.did}  {outcome.result}  {'; '.join(text for _, text in outcome.notes)}")

    def _once(self, line: str, err: bool = False) -> None:
        self._said.add(line)
        if line not in self._said_before:
            click.echo(printable(line), err=err)

    def _summary(self, report: RoundReport) -> Iterator[str]:
        """Yields the totals of a round, and then what needs the operator's attention."""
        options = self._options
        if report.error is None or any(report.results[result] for result in _RESULTS):
            yield self._totals(report)
        if report.nowhere:
            yield f"Warning: {counted(report.nowhere, 'file')} without a replica at --rse {options.choice.rse}"
        if report.drafts:
            yield f"Drafts here, as the source gives them no state: {report.drafts}. To publish them, add --publish."
        if any(report.waiting):
            way = f": if the source is right, run 'nsync import source approve {options.source}'"
            yield f"The removal of {report.waiting} needs your approval{'' if options.dry_run else way}"
        if report.error is not None or report.is_empty:
            yield f"Error: {report.error or report.problem}"

    def _totals(self, report: RoundReport) -> str:
        results = [f"{report.results[result]} {result}" for result in _RESULTS if report.results[result]]
        if report.read_before:
            results.append(f"{report.read_before} read before")
        read = f"{counted(report.files, 'file')} and {counted(report.replicas, 'replica')}"
        dry = "; a dry run, nothing is written" if self._options.dry_run else ""
        return f"{self._options.source}: {', '.join(results) or 'nothing'}, with {read}{dry}"

    def _as_json(self, report: RoundReport) -> dict[str, Any]:
        return {
            "source": self._options.source,
            "release": self._job.calls.release or None,
            "dry_run": self._options.dry_run,
            "selected": report.selected,
            **{result: report.results[result] for result in _RESULTS},
            "read_before": report.read_before,
            "files": report.files,
            "replicas": report.replicas,
            "without_replica": report.nowhere,
            "requests": self._job.calls.connection.requests,
            "needs_consent": report.waiting._asdict() if any(report.waiting) else None,
            "error": report.error or (report.problem if report.is_empty else None),
            "hidden": [{"did": str(did), "cause": cause} for did, cause in report.hidden.items()],
            "corrected": [{"did": str(did), "changes": changes} for did, changes in report.corrected.items()],
            "preview": report.preview.as_json() if report.preview and report.error is None else None,
            "warnings": report.warnings,
            "dids": self._outcomes,
        }
