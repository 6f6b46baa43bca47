"""Turns the entry of a DID into its row in the search index. Any entry that is valid gives a row
that both databases take, since an error here would stop a log."""

from __future__ import annotations

import calendar
import json
import re
from base64 import b64encode
from collections.abc import Callable, Iterable, Iterator, Mapping
from hashlib import blake2b
from itertools import chain
from typing import Any, NamedTuple

from nsync.core.catalogue.entries import DidEntry
from nsync.core.catalogue.readings import SlotReader
from nsync.core.namespace import fields
from nsync.core.namespace.canonical_json import written
from nsync.core.namespace.keys import Attribute, Did, did_of
from nsync.crdt import Slot
from nsync.records import doi, excerpts, facets, markup
from nsync.records.authors import creators_of
from nsync.records.citation import CITED_KEYS
from nsync.records.description import RecordKeys, describe
from nsync.records.file_lists import ADDED, stated_name
from nsync.records.versions import SUPERSEDES, link_in
from nsync.records.words import IndexedWords
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.records import full_text

TITLE_CHARS_MAX = 1000
"""How much of a title a search shows. The longest one of CERN's portal has a third of it."""
PATH_BYTES_MAX = 48
"""Up to which length the index has the path to a value as it is. It has the digest of a longer one,
since a document can have 400 000 values below one long key."""

LINK_PATHS = (f"{ADDED}.{SUPERSEDES}", "did")
"""Where `document_keys` has the predecessor, and the DIDs of relations."""
LINKED = full_text.facet_word("version", "linked")
"""The word of each record that has one of these."""

_DATE = re.compile(r"(?<![0-9])([12][0-9]{3})(?:-(0[1-9]|1[0-2])(?:-([0-3][0-9]))?)?(?![0-9])")


def document_of(entry: DidEntry) -> dict[str, Any]:
    """Returns the open-data document."""
    return dict(json.loads(entry.opendata_meta or "{}"))


def metadata_of(entry: DidEntry) -> dict[str, Any]:
    """Returns the shared metadata as JSON values. A column wins over a JSON key of its name."""
    prefix = fields.JSON_PREFIX
    keys = {field.removeprefix(prefix): json.loads(value) for field, value in entry.meta if field.startswith(prefix)}
    columns = ((field, value) for field, value in entry.meta if field in fields.METADATA)
    return keys | {field: value.hex() if isinstance(value, bytes) else value for field, value in columns}


def as_published(catalogue: Catalogue, records: Mapping[Did, DidEntry]) -> dict[Did, DidEntry]:
    """Returns the entries as readers get them. A key of a citation has the last value of those who
    could also have written the document, so `write` neither adds nor replaces one."""
    keys = [Attribute(did, field) for did, entry in records.items() for field, _ in entry.meta if is_cited(field)]
    slots, published = catalogue.values(keys) if keys else {}, dict(records)
    for key in keys:
        did, stated = did_of(key.fact), slots.get(key, ())
        allowed = [slot for slot in stated if is_of_publisher(catalogue, did, slot)]
        if len(allowed) < len(stated):
            winner = SlotReader(catalogue.rulings).value(key, allowed)
            published[did] = published[did].with_values({key.field: None if winner is None else winner.value})
    return published


def is_cited(field: str) -> bool:
    """Tells whether a field of the metadata can change a citation."""
    return field.removeprefix(fields.JSON_PREFIX) in CITED_KEYS


def is_of_publisher(catalogue: Catalogue, did: Did, slot: Slot) -> bool:
    """Tells whether the author of a statement could also have written the document of `did`."""
    return catalogue.rulings.ruling(Attribute(did, fields.OPENDATA_META), slot).effective


def successor_word(did: str) -> str:
    """Returns the word of the records that supersede a DID."""
    return full_text.facet_word("supersedes", did)


def _version_words(document: Any, keys: Mapping[str, list[Any]], may_supersede: Callable[[Did], bool]) -> list[str]:
    """Returns the words by which `versions` finds a record."""
    words = [LINKED] if any(path in keys for path in LINK_PATHS) else []
    named = link_in(document).get(SUPERSEDES, "")
    # Queries read the DID at that path, which a key with a dot in it can have too.
    if ":" in named and keys[LINK_PATHS[0]] == [named] and may_supersede(Did(*named.split(":", 1))):
        words.append(successor_word(named))
    return words


def id_of(did: Did) -> int:
    """Returns the number under which SQLite stores the words of a record."""
    return int.from_bytes(blake2b(str(did).encode(), digest_size=8).digest(), "big", signed=True)


def row_of(
    did: Did,
    entry: DidEntry,
    children: Iterable[str],
    shared_s: int,
    is_postgresql: bool,
    may_supersede: Callable[[Did], bool] = lambda older: False,
) -> dict[str, Any]:
    """Returns the value of each column. `children` are the names in a container. JSON is text, and
    words are in the form of `full_text.stored`. `shared_s` is when the DID was first shared."""
    document, metadata = document_of(entry), metadata_of(entry)
    description, keys = describe(document, metadata), RecordKeys(document, metadata)
    title = description.title.replace("\0", "")[:TITLE_CHARS_MAX]
    its_facets, values_by_path = facets.facets_of(keys), document_keys(document)

    words = IndexedWords()  # each rank has the words of the one before it too
    facet_values = list(chain(*its_facets.values()))
    words.add_texts((title or did.name, description.subtitle, *facet_values))
    of_facets = (full_text.facet_word(facet, value) for facet, values in its_facets.items() for value in values)
    of_versions = _version_words(document, values_by_path, may_supersede)
    title_words = full_text.stored([*words.so_far(), *of_facets, *of_versions], is_postgresql)

    words.add_texts(keyword for keyword in description.keywords if keyword not in facet_values)
    words.add_texts((did.scope, did.name))
    key_words = full_text.stored(words.so_far(), is_postgresql)

    words.add_texts((description.abstract, description.methodology))
    words.add_names(chain(*facets.software_of(keys).values()))
    words.add_names(creator.name for creator in creators_of(keys))
    words.add_texts(children)
    words.add_names(_file_names(document))
    return {
        "scope": did.scope,
        "name": did.name,
        "id": id_of(did),
        "state": entry.opendata,
        "title": title or None,
        "title_chars": len(title or did.name),
        "doi": entry.doi,
        "doi_key": entry.doi and doi.keys(entry.doi)[0],
        "record_id": entry.record,
        "metadata": written(metadata),
        "document_keys": written(values_by_path),
        "title_words": title_words,
        "key_words": key_words,
        "all_words": full_text.stored(words.so_far(), is_postgresql),
        "facets": written(its_facets),
        "excerpt": excerpts.start_of(description.abstract),
        "published_s": _published_s(keys, shared_s),
    }


def _published_s(keys: RecordKeys, shared_s: int) -> int:
    """Returns the end of the day or year that a record states, or when it was shared if that is
    earlier. So imported records keep their age, and no date in the future keeps one on top."""
    for text in map(keys.line, ("date_published", "year")):
        if date := _DATE.search(text):
            year, month, day = int(date[1]), int(date[2] or 12), int(date[3] or 31)
            return max(0, min(shared_s, calendar.timegm((year, month, day, 23, 59, 59))))
    return shared_s


def _file_names(document: dict[str, Any]) -> Iterator[str]:
    """Yields the names of the files that a document lists, without their folders."""
    files = document.get("files")
    for file in files if isinstance(files, list) else ():
        if isinstance(file, dict):
            yield markup.line(stated_name(file) or file.get("uri")).rpartition("/")[2]


def document_keys(document: dict[str, Any]) -> dict[str, list[Any]]:
    """Returns the values of a document by their paths, such as `collision_information.energy`.
    A long path is there as its `index_key`.

    Each element of a list counts. A value is also under the last key of its path, `energy`, unless
    the document has that key at its top.
    """
    values_by_path: dict[str, list[Any]] = {}
    for key, value in document.items():
        _collect(values_by_path, document, _Path.of(key), key, value)
    for values in values_by_path.values():
        if len(values) > 1:  # with the types, since 1 equals True
            values[:] = [value for _, value in dict.fromkeys((type(value), value) for value in values)]
    return values_by_path


def index_key(path: str) -> str:
    """Returns the key under which `document_keys` has the values at a path."""
    return _Path.of(path).key


class _Path(NamedTuple):
    """Stands for a path. It takes the same memory and time, however long the keys above it are."""

    key: str
    length: int
    """How many bytes the path has."""
    hashed: blake2b

    @classmethod
    def of(cls, text: str) -> _Path:
        return cls("", 0, blake2b(digest_size=12)).followed_by(text)

    def followed_by(self, text: str) -> _Path:
        raw, hashed = text.encode(errors="surrogatepass"), self.hashed.copy()
        hashed.update(raw)
        length = self.length + len(raw)
        key = self.key + text if length <= PATH_BYTES_MAX else f"#{b64encode(hashed.digest()).decode()}"
        return _Path(key, length, hashed)


def _collect(
    values_by_path: dict[str, list[Any]], document: dict[str, Any], path: _Path, last: str, value: Any
) -> None:
    """Adds what is in `value` to `values_by_path`. `last` is the last key of `path`."""
    elements = list(_elements(value))
    if plain := [element for element in elements if not isinstance(element, dict)]:
        for key in (path.key,) if last in document else (path.key, index_key(last)):
            values_by_path.setdefault(key, []).extend(plain)
    for element in elements:
        for key, inner in element.items() if isinstance(element, dict) else ():
            _collect(values_by_path, document, path.followed_by(f".{key}"), key, inner)


def _elements(value: Any) -> Iterator[Any]:
    """Yields a value, or all that is in a list and in the lists within it. It leaves out null."""
    waiting = [value]
    while waiting:
        if isinstance(value := waiting.pop(), list):
            waiting += reversed(value)
        elif value is not None:
            yield value
