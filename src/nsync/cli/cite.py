"""`nsync cite`: prints the citations of records (docs/user/citing.md)."""

from __future__ import annotations

import json
from typing import Any, Callable, Optional

import click

from nsync.cli import param_types
from nsync.cli.options import examples, from_option, json_option
from nsync.cli.output import as_json, warn
from nsync.client.citing import cite_all
from nsync.client.reader import Reader
from nsync.client.reader.suspensions import suspended_sentence
from nsync.records.bibtex import as_bibtex
from nsync.records.citation import Citation, as_text, draft_sentence
from nsync.records.datacite import as_datacite

FORMATS: dict[str, Callable[[Citation], str]] = {
    "text": as_text,
    "bibtex": as_bibtex,
    "datacite": lambda citation: json.dumps(as_datacite(citation), indent=2),
}


@click.command(
    epilog=examples(
        "nsync cite --from https://rucio.cms.example.org 10.5072/CMS.MU.2012",
        "nsync cite --format bibtex atlas.open:d1 6004 >> data.bib",
    )
)
@click.argument("wanted", metavar="DID|DOI|ID...", type=param_types.NAME, nargs=-1, required=True)
@click.option(
    "--format",
    "form",
    type=click.Choice(tuple(FORMATS), case_sensitive=False),
    default="text",
    show_default=True,
    help="Print a line of text, a BibTeX entry, or DataCite's JSON for each record.",
)
@from_option()
@json_option("Print JSON with all three formats.")
def cite(wanted: tuple[str, ...], form: str, url: Optional[str], json_: bool) -> None:
    """Print how to cite open data. For a file or a dataset within a record, the record is cited.

    Fields that the record lacks are omitted, with a warning. With an account, you can also cite a
    draft that you may review; each format then says DRAFT.

    Exit codes: 0 done, 1 failed, 2 wrong usage.
    """
    with Reader(url) as reader:
        citations = cite_all(wanted, reader)
    for citation in citations:
        if citation.is_draft:
            warn(draft_sentence(citation.did))
        if citation.is_suspended:
            warn(suspended_sentence(citation.did, citation.tombstone, citation.related))
        if citation.superseded_by:
            warn(f"{citation.did} has a newer version: {citation.superseded_by}")
        if citation.missing:
            warn(f"{citation.did} has no {', '.join(citation.missing)}; only its curator can add that")
    if json_:
        as_json({"citations": list(map(_all_formats, citations))})
    else:
        click.echo(("\n\n" if form == "bibtex" else "\n").join(map(FORMATS[form], citations)))


def _all_formats(citation: Citation) -> dict[str, Any]:
    summary = {
        "did": citation.did,
        "doi": citation.doi or None,
        "is_suspended": citation.is_suspended,
        "is_draft": citation.is_draft,
        "missing": citation.missing,
    }
    return {**summary, "text": as_text(citation), "bibtex": as_bibtex(citation), "datacite": as_datacite(citation)}
