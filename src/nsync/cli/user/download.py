"""`nsync download`: fetches files of the shared namespace (docs/user/downloading.md)."""

from __future__ import annotations

import logging
import re
import sys
import warnings
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Optional

import click

from nsync import exit_codes
from nsync.cli.inputs import forms
from nsync.cli.options import examples, json_option
from nsync.cli.output import as_json, fail

AT_ONCE = 4
"""Says how many files are fetched at a time."""


@click.command(
    epilog=examples(
        "nsync download atlas.open:d1", "nsync download --doi 10.5072/atlas.d1 --filter-name '*.root' --dir data"
    )
)
@click.argument("dids", type=forms.NAME, nargs=-1)
@click.option("--doi", type=forms.NAME, help="Download the open data with this DOI.")
@click.option(
    "--dir",
    "directory",
    type=click.Path(file_okay=False, path_type=Path),
    default=".",
    show_default=True,
    help="Where to put the files.",
)
@click.option("--filter-name", help="Only files whose names match this pattern, such as '*.root'.")
@click.option("--filter-regexp", help="Only files whose names contain this regular expression.")
@click.option("--dry-run", is_flag=True, help="Only list the files, and where they would come from.")
@click.option("--verify", is_flag=True, help="Only compare the files that are here with their checksums.")
@json_option()
def download(
    dids: tuple[str, ...],
    doi: Optional[str],
    directory: Path,
    filter_name: Optional[str],
    filter_regexp: Optional[str],
    dry_run: bool,
    verify: bool,
    json_: bool,
) -> None:
    """Download DIDS (SCOPE:NAME), wherever their replicas are.

    Replicas of your own instance are tried first, then those of others. Files that are here already
    are compared with their checksums, and not fetched again.

    Exit codes: 0 all files are here, 1 failed, or a file is missing, 2 wrong usage.
    """
    if bool(dids) == bool(doi):
        fail("name DIDs, or a DOI", exit_codes.USAGE)
    for did in dids if dry_run else ():
        if ":" not in did:
            fail(f"{did!r} should be SCOPE:NAME", exit_codes.USAGE)
    warnings.filterwarnings("ignore", "Unverified HTTPS request")  # as the command 'rucio' does
    from rucio.client.downloadclient import FileDownloadState

    from nsync.client import NsyncClient
    from nsync.client.download import Downloader, SelectingClient

    logging.basicConfig(level=logging.WARNING, stream=sys.stderr, format="%(message)s")
    log = logging.getLogger("nsync.download")
    log.setLevel(logging.WARNING if json_ else logging.INFO)

    try:
        expression = re.compile(filter_regexp or "")
    except re.error as error:
        fail(f"{filter_regexp!r} is no regular expression: {error}")

    def is_wanted(name: str) -> bool:
        short = name.rpartition("/")[2]
        return (filter_name is None or fnmatchcase(short, filter_name)) and expression.search(name) is not None

    if doi is not None:
        dids = tuple(f"{one['scope']}:{one['name']}" for one in NsyncClient().list_dids(doi=doi))
        if not dids:
            fail(f"no open data here have the DOI {doi}")
    client = SelectingClient(is_wanted, only_check=verify)
    if dry_run:
        files = client.files([dict(zip(("scope", "name"), did.split(":", 1))) for did in dids])
        shown = [
            {"did": one["did"], "bytes": one["bytes"], "rses": [source["rse"] for source in one["sources"]]}
            for one in files
        ]
    else:
        items = [{"did": did, "base_dir": str(directory)} for did in dids]
        done = Downloader(client, log.log).download_dids(items, AT_ONCE, deactivate_file_download_exceptions=True)
        shown = [
            {"did": f"{one['scope']}:{one['name']}", "state": FileDownloadState(one["clientState"]).value}
            for one in done
        ]
    if json_:
        as_json(shown)
    else:
        for one in shown:
            click.echo("  ".join(", ".join(value) if isinstance(value, list) else str(value) for value in one.values()))
    if any(one.get("state", "DONE") not in ("DONE", "ALREADY_DONE") for one in shown):
        sys.exit(exit_codes.FAILED)
