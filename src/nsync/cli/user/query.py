"""`nsync query`: queries one instance, some, or all for DIDs (docs/user/finding_data.md).

It runs on the machines of users, and needs only Rucio's client, which is imported when the command
runs.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Optional

import click

from nsync import exit_codes
from nsync.cli.inputs import forms
from nsync.cli.options import examples, json_option
from nsync.cli.output import fail, stream_json
from nsync.wording import age

TYPES = ("all", "collection", "container", "dataset", "file")
SHOW = {
    "did": "get_did",
    "content": "list_content",
    "files": "list_files",
    "metadata": "get_metadata",
    "replicas": "list_replicas",
}
"""Says what can be shown of one DID, with the client's verb for it."""


@click.command(
    epilog=examples(
        "nsync query 'data15*'",
        "nsync query 'data15*' --instance all",
        "nsync query atlas.open:d1 --show files --instance cms",
    )
)
@click.argument("pattern", type=forms.NAME, default="*")
@click.option("--scope", type=forms.NAME, help="Find only DIDs in this scope.")
@click.option(
    "--type",
    "did_type",
    type=click.Choice(TYPES),
    default="all",
    show_default=True,
    help="Find only DIDs of this type.",
)
@click.option("--filter", "filters", default="", help="As for 'rucio did list': 'datatype=AOD,run_number>=3000'.")
@click.option("--show", type=click.Choice(tuple(SHOW)), help="Show this of the one DID that PATTERN names.")
@click.option(
    "--instance",
    "instances",
    type=forms.NAME,
    multiple=True,
    help="Query this instance now; 'all' queries each one. May be repeated.",
)
@json_option()
def query(
    pattern: str,
    scope: Optional[str],
    did_type: str,
    filters: str,
    show: Optional[str],
    instances: tuple[str, ...],
    json_: bool,
) -> None:
    """Find DIDs in the shared namespace. PATTERN is NAME or SCOPE:NAME. In the name, * stands for
    any text.

    Without --instance, your own instance answers from what it has received.

    Exit codes: 0 done, 1 failed, 2 wrong usage, 5 an instance did not answer.
    """
    from nsync.client import NsyncClient

    if scope is None and ":" in pattern:
        scope, pattern = pattern.split(":", 1)
    if scope is not None and "*" in scope:
        fail("* can stand only in the name of a DID; without a scope, all scopes are searched", exit_codes.USAGE)
    instance = ",".join(instances) or None
    client = NsyncClient()
    if show is None:
        found = client.list_dids(pattern, scope, did_type, filters, instance)
    elif scope is None:
        fail("--show needs one DID: SCOPE:NAME", exit_codes.USAGE)
    else:
        found = getattr(client, SHOW[show])(scope, pattern, instance)
    if json_:
        stream_json({"instances": found.instances}, "dids", found)
    else:
        for did in found:
            says = [", ".join(did["instances"])] if instance else []
            for cells in _lines(did, show):
                click.echo(_printable("  ".join([f"{did['scope']}:{did['name']}", *cells, *says])))
        if not instance:
            click.echo(f"age of the data: {_ages(found.instances)}", err=True)
    for name, problem in found.problems.items():
        click.echo(_printable(f"{name} did not answer: {problem}"), err=True)
    if found.problems:
        raise SystemExit(exit_codes.UNREACHABLE)


def _lines(did: dict[str, Any], show: Optional[str]) -> Iterable[Sequence[Any]]:
    """Yields the cells of each line about one DID."""
    if show == "replicas":
        return [(replica["rse"], address) for address, replica in did["pfns"].items()]
    if show == "metadata":
        keys = sorted(did.keys() - {"scope", "name", "instances"})
        return [(f"{key} = {did[key]}",) for key in keys if did[key] is not None]
    size, files = did.get("bytes"), did.get("length")
    cells = (did.get("did_type") or did.get("type"), size and f"{size} bytes", files and f"{files} files")
    return [[cell for cell in cells if cell]]


def _ages(instances: Mapping[str, Mapping[str, Any]]) -> str:
    """Tells how old the data of each instance are."""
    ages = {name: one.get("age_s") for name, one in instances.items()}
    return ", ".join(f"{name} {'unknown' if s is None else age(s)}" for name, s in ages.items())


def _printable(text: str) -> str:
    """Replaces what could control the terminal. Any instance may have written the text."""
    return "".join(char if char.isprintable() else "?" for char in text)
