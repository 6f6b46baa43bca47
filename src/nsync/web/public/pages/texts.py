"""Collects the texts of a record's page, and lets their links lead somewhere.

A document was written for its source, such as a portal, and its relative links mean that one.

    link                          leads to
    /record/N, or a `recid`       the page of that record, if it is public here; else the source
    any other relative one        the source; if that is not known, the address is shown as text
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple, Optional
from urllib.parse import quote, urljoin, urlsplit

from nsync.core.namespace.keys import Did
from nsync.records import forms, markup
from nsync.records.description import RecordKeys
from nsync.records.markup import CUT, Paragraph, Phrase
from nsync.records.relations import OTHER, Relation
from nsync.web.public.addresses import page_link
from nsync.web.public.pages.rendering import search_link
from nsync.web.public.records import describe_related
from nsync.web.public.view import PublicView

LINKS_MAX = 100
"""Limits the links that follow one text, and the entries of any other list."""
COLUMNS_MAX = 2000
"""Limits the columns that are shown. The portal's widest table has 622."""
RECORDS_MAX = 1000
"""Limits the records that are looked up for one page. Further ones lead to the source."""

_SECTIONS = {
    "About": ("abstract", "description"),
    "Source code": ("source_code_repository",),
    "How to use": ("usage",),
    "Use with": ("use_with",),
    "Software environment": ("system_details",),
    "How the data were made": ("methodology",),
    "Pile-up": ("pileup",),
    "How the data were validated": ("validation",),
    "Note": ("note",),
}
"""Gives the keys of each text. The first text of a page is open, and the others are folded."""
_STEP_FACTS = {
    "release": "Software",
    "global_tag": "Global tag",
    "generators": "Generators",
    "output_dataset": "Output",
}
_PORTALS = {"cern open data portal": "https://opendata.cern.ch/"}
"""Gives the addresses of those publishers whose documents do not state their own."""
_RECORD_PATH = re.compile(r"/records?/([A-Za-z0-9][A-Za-z0-9._-]{0,99})/?")


class Column(NamedTuple):
    """Says what a column of a table means, or a branch of a tree."""

    name: str
    kind: str
    """Its type and its unit."""
    meaning: list[Paragraph]


class Texts(NamedTuple):
    """Holds the texts of a page. Each link in them is an http(s) address, or a page of this
    server."""

    sections: dict[str, list[Paragraph]]
    columns: list[Column]
    more_columns: list[Paragraph]
    """Tells where those columns are described that the page lacks."""
    source: Optional[str]
    """The page of the record at its source."""


def texts_of(view: PublicView, record: Mapping[str, Any], keys: RecordKeys) -> Texts:
    """Returns the texts of a record."""
    sections = {heading: _section(keys, names) for heading, names in _SECTIONS.items()}
    sections["About"] += _link_paragraphs(next(keys.values("links"), None))  # a link can be a record's whole content
    sections["How the data were made"] += _steps(keys)
    sections["Runs"] = _runs(keys)
    sections["About the files"] = _file_descriptions(keys)
    if author_list := keys.inner("collaboration").line("recid"):
        sections["Authors"] = _link_paragraphs([{"description": "The list of authors", "recid": author_list}])
    sections = {heading: section for heading, section in sections.items() if section}
    columns, more_columns = _columns(keys)
    texts = [*sections.values(), *(column.meaning for column in columns), more_columns]
    links = _Links(view, record, _source(keys), (paragraph for text in texts for paragraph in text))
    return Texts(
        {heading: links.resolved(text) for heading, text in sections.items()},
        [column._replace(meaning=links.resolved(column.meaning)) for column in columns],
        links.resolved(more_columns),
        links.source,
    )


def _source(keys: RecordKeys) -> Optional[str]:
    if stated := markup.link(keys.line("url")):
        return stated
    portal, recid = _PORTALS.get(keys.line("publisher").lower()), keys.line("recid")
    return f"{portal}record/{quote(recid, safe='')}" if portal and recid else portal


def _section(keys: RecordKeys, names: tuple[str, ...]) -> list[Paragraph]:
    """Returns a text of the document. The portal's texts end with one link, or a list of them."""
    text = next((text for text in keys.values(*names) if isinstance(text, dict)), {})
    own_link = {key: text.get(key) for key in ("url", "recid")}
    paragraphs = keys.paragraphs(*names, read_link=markup.reference)
    return [*paragraphs, *_link_paragraphs([own_link]), *_link_paragraphs(text.get("links"))]


def _entries(keys: RecordKeys, name: str) -> list[RecordKeys]:
    """Returns the first objects in a list."""
    entries = next(keys.values(name), None)
    return [RecordKeys(entry, None) for entry in entries[:LINKS_MAX]] if isinstance(entries, list) else []


def _item(text: str) -> Paragraph:
    return Paragraph("item", (Phrase(text),))


def _steps(keys: RecordKeys) -> list[Paragraph]:
    """Returns the steps of the production, each with its software and its configuration."""
    paragraphs = []
    for number, step in enumerate(_entries(keys.inner("methodology"), "steps"), start=1):
        heading = f"Step {number}: {kind}" if (kind := step.line("type")) else f"Step {number}"
        paragraphs.append(Paragraph("text", (Phrase(heading),)))
        for key, label in _STEP_FACTS.items():
            if values := step.lines(key):
                paragraphs.append(_item(f"{label}: {', '.join(values)}"))
        paragraphs += step.paragraphs("note", read_link=markup.reference)
        for file in _entries(step, "configuration_files"):
            title = ", ".join(filter(None, map(file.line, ("title", "process", "cms_confdb_id"))))
            paragraphs += _link_paragraphs([{"title": title, "url": file.line("url"), "recid": file.line("recid")}])
            paragraphs += markup.code(next(file.values("script"), None))
    return paragraphs


def _runs(keys: RecordKeys) -> list[Paragraph]:
    """Returns the numbers of the runs. There can be more than `lines` reads."""
    runs = next(keys.values("run_numbers"), None)
    return list(markup.paragraphs(", ".join(map(markup.line, runs)))) if isinstance(runs, list) else []


def _file_descriptions(keys: RecordKeys) -> list[Paragraph]:
    described = (file for file in _entries(keys, "files") if file.line("description"))
    return [_item(f"{file.line('uri').rpartition('/')[2]}: {file.line('description')}") for file in described]


def _link_paragraphs(links: Any) -> list[Paragraph]:
    """Returns a paragraph for each link. One to a record may have no text yet."""
    phrases = []
    for link in links[:LINKS_MAX] if isinstance(links, list) else ():
        said = RecordKeys(link, None)
        text, url, recid = said.line("description", "title"), said.line("url"), said.line("recid")
        if recid:
            phrases.append(Phrase(text, f"/record/{quote(recid, safe='')}"))
        elif text or url:
            phrases.append(Phrase(text or url, markup.reference(url)))
    if isinstance(links, list) and len(links) > LINKS_MAX:
        phrases.append(Phrase(CUT))
    return [Paragraph("text", (phrase,)) for phrase in phrases]


def _columns(keys: RecordKeys) -> tuple[list[Column], list[Paragraph]]:
    """Returns the columns, and what tells of others. The portal has long lists in files."""
    stated = next((value for value in keys.values("dataset_semantics") if isinstance(value, list)), [])
    columns = []
    for said in (RecordKeys(entry, None) for entry in stated[:COLUMNS_MAX]):
        if name := said.line("variable", "name"):
            kind = ", ".join(filter(None, (said.line("type"), said.line("unit"))))
            columns.append(Column(name, kind, list(said.paragraphs("description", read_link=markup.reference))))
    notes = []
    if len(stated) > COLUMNS_MAX:
        notes.append({"description": f"The whole document has {len(stated) - COLUMNS_MAX} more."})
    if url := forms.as_object(next(keys.values("dataset_semantics_files"), None)).get("url"):
        notes.append({"description": "The list of all columns", "url": url})
    return columns, _link_paragraphs(notes)


class _Links:
    """Knows where the links of these paragraphs lead. It looks their records up together."""

    def __init__(
        self, view: PublicView, record: Mapping[str, Any], source: Optional[str], paragraphs: Iterable[Paragraph]
    ) -> None:
        self.source = source
        addresses = dict.fromkeys(phrase.link for paragraph in paragraphs for phrase in paragraph.phrases)
        recids = [recid for address in addresses if address and (recid := self._recid(address))]
        relations = [Relation(OTHER, title="", description="", recid=recid, doi="") for recid in recids[:RECORDS_MAX]]
        records = describe_related(view, Did(record["scope"], record["name"]), relations)
        self._records = {other["recid"]: other for other in records if other["name"]}

    def resolved(self, paragraphs: list[Paragraph]) -> list[Paragraph]:
        """Returns the paragraphs with links that a page may have."""
        return [paragraph._replace(phrases=tuple(map(self._phrase, paragraph.phrases))) for paragraph in paragraphs]

    def _phrase(self, phrase: Phrase) -> Phrase:
        """Returns a phrase with the link that the table of this module gives for its address."""
        text, address = phrase
        if address is None:
            return phrase
        if recid := self._recid(address):
            if other := self._records.get(recid):
                return Phrase(text or other["title"] or f"Record {recid}", page_link(other))
            return Phrase(text or f"Record {recid}", self._absolute(address) or search_link(text=recid))
        if link := self._absolute(address):
            return Phrase(text or address, link)
        return Phrase(address if text in ("", address) else f"{text} ({address})")

    def _absolute(self, address: str) -> Optional[str]:
        with suppress(ValueError):  # such as a bracket in the name of a host
            return markup.link(address) or markup.link(urljoin(self.source or "", address))
        return None

    def _recid(self, address: str) -> Optional[str]:
        """Returns the record that an address names at the source. At another host, the same number
        is another record."""
        with suppress(ValueError):
            parts = urlsplit(address)
            if parts.netloc in ("", urlsplit(self.source or "").netloc) and (
                match := _RECORD_PATH.fullmatch(parts.path)
            ):
                return match[1]
        return None
