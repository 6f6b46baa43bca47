"""`nsync import records`: registers a portal's records (docs/operator/importing_records.md)."""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, Optional

import click

from nsync.cli import library, param_types, preview
from nsync.cli.options import examples, json_option, yes_option
from nsync.cli.output import REFUSALS_MAX, AskingOnStderr, more_refusals, stream_json
from nsync.common import exit_codes
from nsync.common.wording import counted, printable, size

if TYPE_CHECKING:
    from nsync.importing.records.record_import import RecordImport, RecordOutcome

PROGRESS_S = 5.0
"""How often the progress is printed."""

_RESULTS = ("created", "changed", "unchanged", "refused")


@click.command(
    epilog=examples(
        "nsync import records records/ --scope ska.open --dry-run",
        "nsync import records records/ --scope ska.open --storage https://data.example.org/open/ --publish",
    )
)
@click.argument("paths", metavar="FILE|DIR...", nargs=-1, required=True, type=click.Path(exists=True, path_type=Path))
@click.option("--scope", required=True, type=param_types.NAME, help="Create the datasets and files in this scope.")
@click.option("--new-scope", is_flag=True, help="Create the scope even if its name looks mistyped.")
@click.option(
    "--publish",
    is_flag=True,
    help="Make the records PUBLIC. They then stay in all members' logs permanently. Default: drafts.",
)
@click.option("--suspend", is_flag=True, help="Make the records SUSPENDED, until they are published again.")
@click.option(
    "--allow-removals", is_flag=True, help="Let a record remove files, addresses or its DOI from published data."
)
@click.option("--allow-corrections", is_flag=True, help="Give a shared file a new DID if its bytes have changed.")
@click.option("--republish", is_flag=True, help="Like --publish, but also publish SUSPENDED records.")
@click.option(
    "--expand-indexes",
    is_flag=True,
    help="Extend records that are already published by the files that their index files list.",
)
@click.option(
    "--indexes",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Read the index files from this folder, at any depth. Default: from their storage.",
)
@click.option("--dry-run", is_flag=True, help="Show what would happen and be published, and change nothing.")
@click.option("--rse", type=param_types.NAME, help="The RSE of the files. Default: the one that has their address.")
@click.option(
    "--storage",
    metavar="URL",
    multiple=True,
    type=param_types.NAME,
    help="Create an RSE for this folder. Repeat it for other addresses of the same folder, the best first.",
)
@click.option("--account", type=param_types.NAME, default="root", show_default=True, help="Who owns the new DIDs.")
@yes_option("With --expand-indexes: do not ask for confirmation, even if other members mirror the records.")
@json_option()
def records(
    paths: tuple[Path, ...],
    scope: str,
    new_scope: bool,
    publish: bool,
    suspend: bool,
    allow_removals: bool,
    allow_corrections: bool,
    republish: bool,
    expand_indexes: bool,
    indexes: Optional[Path],
    dry_run: bool,
    rse: Optional[str],
    storage: tuple[str, ...],
    account: str,
    yes: bool,
    json_: bool,
) -> None:
    """Register records in the JSON form of the CERN Open Data portal.

    Each record becomes the dataset SCOPE:record-RECID, with its files, replicas, document, DOI and
    record id. The files that its indexes list are imported too. A repeated import changes only what
    differs.

    Exit codes: 0 all are imported, 1 failed, 2 wrong usage, 4 some are refused or incomplete, pages
    of a search are missing, or published files are at an RSE that is not shared.
    """
    state = _desired_state(publish or republish, suspend)
    options = library.record_target.RecordOptions(
        scope,
        state,
        dry_run,
        rse,
        storage,
        new_scope,
        account,
        allow_removals,
        allow_corrections,
        republish,
        expand_indexes,
        indexes,
    )
    job = library.record_import.RecordImport(paths, options, AskingOnStderr(yes))
    report = _RecordReport(job, dry_run)
    try:
        if json_:
            stream_json(report.totals, "records", map(_as_json, report.outcomes()))
        else:
            for record in report.outcomes():
                if record.outcome.result == "refused" and report.totals["refused"] > REFUSALS_MAX:
                    continue
                for line in _lines(record, dry_run):
                    click.echo(printable(line))
            if report.totals["refused"] > REFUSALS_MAX:
                click.echo(more_refusals(report.totals["refused"]))
            if job.preview is not None:
                preview.print_import(job.preview)
    finally:  # the records before an error stay imported, so they are summed up too
        click.echo("\n".join(report.summary()), err=True)
    if not (state or dry_run) and report.totals["created"]:
        click.echo("The new datasets are drafts. To publish them, run this again with --publish.", err=True)
    if report.totals["refused"] or report.totals["lacking"] or job.undone:
        sys.exit(exit_codes.ATTENTION)


def _desired_state(publish: bool, suspend: bool) -> Optional[str]:
    """Returns the open-data state that the options ask for; None for drafts."""
    if publish and suspend:
        raise click.UsageError("give --publish or --suspend, not both")
    if publish:
        return "PUBLIC"
    return "SUSPENDED" if suspend else None


class _RecordReport:
    """Sums up the outcomes while they come, and prints the progress."""

    def __init__(self, job: RecordImport, is_dry: bool) -> None:
        self._job = job
        self._rules: Counter[str] = Counter()
        numbers = dict.fromkeys((*_RESULTS, "lacking", "files", "bytes"), 0)
        self.totals: dict[str, Any] = {"dry_run": is_dry, **numbers, "rules": self._rules}

    def outcomes(self) -> Iterator[RecordOutcome]:
        told_s = time.monotonic()
        for record in self._job.run():
            self._add(record)
            yield record
            if time.monotonic() - told_s > PROGRESS_S:
                told_s, job = time.monotonic(), self._job
                click.echo(f"{self._records} so far, from {job.files_read} of {len(job.files)} JSON files", err=True)
        self.totals["undone"] = self._job.undone
        self.totals["preview"] = self._job.preview and self._job.preview.as_json()

    def summary(self) -> Iterator[str]:
        totals, rules = self.totals, library.mapping
        for code in (rule for rule in rules.RULES if rule in self._rules):
            things = "files" if code in rules.OF_FILES else "records"
            yield f"{code}: {self._rules[code]} of the {things} {rules.RULES[code]}"
        results = ", ".join(f"{totals[result]} {result}" for result in _RESULTS if totals[result]) or "nothing is done"
        lacking = f"; {totals['lacking']} incomplete or blocked (see above)" if totals["lacking"] else ""
        files = f"{counted(totals['files'], 'file')}, {size(totals['bytes'])}"
        dry = "; a dry run, nothing is written" if totals["dry_run"] else ""
        yield f"{self._records} with {files}: {results}{lacking}{dry}"
        for text in self._job.undone:
            yield printable(f"Not complete: {text}")

    @property
    def _records(self) -> str:
        return counted(sum(self.totals[result] for result in _RESULTS), "record")

    def _add(self, record: RecordOutcome) -> None:
        outcome = record.outcome
        self.totals[outcome.result] += 1
        if outcome.result == "refused":
            return
        if outcome.notes:
            self.totals["lacking"] += 1
        self.totals["files"] += outcome.files
        self.totals["bytes"] += outcome.bytes
        for code, details in record.applied.items():  # some rules count files, and the others records
            self._rules[code] += len(details) if code in library.mapping.OF_FILES else 1


def _lines(record: RecordOutcome, is_dry: bool) -> Iterator[str]:
    outcome, where = record.outcome, f"{record.path}: record {record.recid}" if record.recid else str(record.path)
    if outcome.result == "refused":
        done = "".join(f", and only {change}" for change in outcome.changes)
        yield f"{where} is refused{done}: {'; '.join(text for _, text in outcome.notes)}"
        return
    if outcome.result != "unchanged":
        what = "; ".join(outcome.changes) if outcome.result == "changed" else counted(outcome.files, "file")
        result = f"would be {outcome.result}" if is_dry else outcome.result
        yield f"{outcome.did}  {result}  {what}  {' '.join(record.applied)}".rstrip()
    if "suspended" in record.applied:
        yield f"{outcome.did}  stays SUSPENDED"
    yield from (f"{where}: {text}" for _, text in outcome.notes)


def _as_json(record: RecordOutcome) -> dict[str, Any]:
    outcome = record.outcome
    return {
        "path": str(record.path),
        "recid": record.recid,
        "did": str(outcome.did) if record.recid else None,
        "result": outcome.result,
        "files": outcome.files,
        "bytes": outcome.bytes,
        "changes": list(outcome.changes),
        "problems": [{"code": code, "text": text} for code, text in outcome.notes],
        "rules": [{"code": code, "concerns": things} for code, things in record.applied.items()],
    }
