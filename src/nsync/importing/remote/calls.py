"""Asks another Rucio, and proves that each answer is whole.

| answer                   | proof                                                               |
|--------------------------|---------------------------------------------------------------------|
| one JSON value           | it can be parsed                                                    |
| columns of DIDs          | a line for each; for any other, 404 with its name                   |
| replicas                 | they are asked by file, and Rucio then has a line for each file     |
| content                  | Rucio's count (`reading`, `plan`)                                   |
| RSEs of an expression    | Rucio says that the expression without them is empty                |
| no rule at an RSE        | the locks of a dataset that has one come last in the same stream    |
| the accounts of nsync    | two lists agree                                                     |
| a scope, an RSE's locks  | none: they are asked until nothing new comes, and only ever add     |
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from email.utils import parsedate_to_datetime
from typing import Any, NamedTuple, Optional, TypeVar
from urllib.parse import quote

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.importing.remote.choice import UnfitData
from nsync.importing.remote.connection import (
    SourceConnection,
    SourceError,
    SourceRefusal,
    SourceUnreachable,
    UnsureAnswer,
)
from nsync.importing.remote.restores import DIDS, OPEN_DATA, SourceTimes
from nsync.importing.writer.items import OpenDataValues
from nsync.rucio_access.host import later_columns, open_states, release
from nsync.rucio_access.tables.rse_names import ORIGIN

DIDS_MAX = 1000
"""Limits the DIDs in one request, as Rucio's schemas do."""
RSES_MAX = 100
"""Limits the own RSEs of a source. Their names must fit into one URL."""
LISTINGS_MAX = 5
"""Limits how often a list is asked for. A busy scope grows all the time."""

_ROW = "did_type is_open length bytes created_at updated_at closed_at"
_FILE = "parent_scope parent_name scope name bytes guid events"
_RULE = "id scope name expires_at locked child_rule_id"
_FLAGS = (fields.MONOTONIC, fields.HIDDEN, fields.OBSOLETE)
_TERM = re.compile(r"\w+=[\w-]+", re.ASCII)
"""Matches an attribute with a value that an RSE expression can name."""
_NO_DECODE = "its Apache needs 'AllowEncodedSlashes NoDecode', and its Rucio RUCIO_HTTPD_ENCODED_SLASHES_NO_DECODE=true"
_CMS_NAMES = {
    "FILE": re.compile(r"/store/.+"),
    "DATASET": re.compile(r"(/[^/#]+){3}#.+"),
    "CONTAINER": re.compile(r"(/[^/#]+){3}"),
}
"""Gives the form that CMS's schema demands of the names of each type."""

T = TypeVar("T")


class SourceRow(NamedTuple):
    """Holds what is needed of a row of the source's table `dids`."""

    did_type: str
    is_open: bool
    length: Optional[int]
    bytes: Optional[int]
    times: str
    columns: Mapping[str, Any]

    @property
    def counts_content(self) -> bool:
        """Tells whether a detachment changes this row."""
        return not self.is_open and bool(self.length)


IN_UNKNOWN_STATE = OpenDataValues(fields.SUSPENDED)
"""The entry of each DID whose state only counts as SUSPENDED (`open_states`). Compare it by
`is`."""


class RucioCalls:
    """Asks one source. Each method raises SourceError if it has no sure answer."""

    def __init__(self, connection: SourceConnection, times: Optional[SourceTimes] = None) -> None:
        self.connection = connection
        self.times = times or SourceTimes({})
        """Gets the time of each collection and open-data entry that is read."""
        self.release = ""
        self.unknown_states: dict[Did, str] = {}
        """The DIDs of the last list whose states nsync does not know."""
        self._rules: dict[str, Any] = {}

    def ping(self) -> None:
        """Learns the release of the source. Raises SourceUnreachable and ConfigError."""
        url = self.connection.url
        try:
            answer = self.connection.document("/ping")
        except SourceError as error:
            raise SourceUnreachable(f"{url} cannot be read: {error}") from error
        if not isinstance(answer, dict) or not re.match(r"\d", str(answer.get("version"))):
            raise ConfigError(f"{url} is not a Rucio server; give the rucio_host of its clients")
        self.release = str(answer["version"])

    # ---- DIDs

    def rows(self, dids: Sequence[Did]) -> dict[Did, SourceRow]:
        """Returns the rows of those DIDs that exist. The source has denied each of the others."""
        return {did: _row(columns) for did, columns in self.columns(dids).items()}

    def columns(self, dids: Sequence[Did]) -> dict[Did, Any]:
        """Returns the same as `rows`, with all columns as the source sends them."""
        by_did: dict[Did, Any] = {}

        def ask() -> None:
            for _ in range(LISTINGS_MAX):
                lacking = [did for did in dids if did not in by_did]
                if not lacking or not (new := self._metadata(lacking, "DID_COLUMN", _ROW)):
                    break
                by_did.update(new)
            if any(did not in by_did and not self.is_gone(did) for did in dids):
                raise UnsureAnswer("/dids/bulkmeta leaves out a DID that exists")

        self.connection.patiently(ask)
        for did, line in by_did.items():
            if line["did_type"][0] != fields.FILE:
                self._note_time(DIDS, did, line)
        return by_did

    def _note_time(self, table: str, did: Did, row: Any) -> None:
        if row.get("updated_at"):
            self.times.note(table, did, _time(row["updated_at"]).timestamp())

    def _metadata(self, dids: Sequence[Did], plugin: str, keys: str = "") -> dict[Did, Any]:
        """Asks once for the metadata of DIDs. The caller must prove that none is left out.

        Rucio checks this request by its rules for new DIDs, which an older name may break. Such a
        DID is found by halving the list, and is asked for by its URL, where no schema applies.
        """
        body = {"dids": list(map(_typed, dids)), "inherit": False, "plugin": plugin}
        try:
            return {did_of(line): line for line in self.connection.lines("/dids/bulkmeta", body=body, keys=keys)}
        except SourceRefusal as error:
            if error.kind != "InvalidObject":
                raise
        if len(dids) > 1:
            middle = len(dids) // 2
            return self._metadata(dids[:middle], plugin, keys) | self._metadata(dids[middle:], plugin, keys)
        (did,) = dids
        if self.is_gone(did):
            return {}
        return {did: self.connection.document(f"/dids/{_path(did)}/meta", {"plugin": plugin}, keys) or {}}

    def is_gone(self, did: Did) -> bool:
        """Tells whether the source says that this very DID does not exist."""
        try:
            self.connection.document(f"/dids/{_path(did)}/status")
        except SourceRefusal as error:
            if error.kind == "DataIdentifierNotFound" and f"'{did}'" in error.message:
                self.times.note_erased(did)
                return True
            raise
        return False

    def count(self, did: Did, depth: str = "FILE") -> tuple[int, int]:
        """Returns the files and bytes in a collection. With the depth DATASET, Rucio adds up what
        the rows of the datasets say."""
        try:
            status = self.connection.document(f"/dids/{_path(did)}/status", {"dynamic_depth": depth}, "length bytes")
        except SourceRefusal as error:
            if "/" in did.name and f"'{did}'" not in error.message:
                raise UnfitData(
                    f"the source's server cannot read this name in a URL ({error}); {_NO_DECODE}"
                ) from error
            raise
        if did_of(status) != did:
            raise UnfitData(f"the source's server interprets this name in a URL as {did_of(status)}")
        return int(status["length"] or 0), int(status["bytes"] or 0)

    def children(self, did: Did, ever: bool = False) -> set[Did]:
        """Returns the content of a container; with `ever`, what was detached from it."""
        listing = "dids/history" if ever else "dids"
        return set(map(did_of, self.connection.lines(f"/dids/{_path(did)}/{listing}")))

    def has_left(self, container: Did, child: Did) -> bool:
        """Confirms from the side of a child that the list of a container lacks it rightly."""
        if self.is_gone(child):
            return True
        path = f"/dids/{_path(child)}/parents"
        return container not in self._until_steady(lambda: map(did_of, self.connection.lines(path)))

    def detached_before_closing(self, dataset: Did) -> set[Did]:
        """Returns the files that had left a dataset when it was last closed. Rucio sends whole
        seconds, so a file that left in that very second is not among them."""
        columns = self.columns([dataset]).get(dataset)
        if columns is None or not columns["closed_at"]:
            return set()
        closed_at, path = _time(columns["closed_at"]), f"/dids/{_path(dataset)}/dids/history"
        detached = self._until_steady(lambda: map(_detachment, self.connection.lines(path, keys="deleted_at")))
        since = {did for did, when in detached if not when or _time(when) >= closed_at}
        return {did for did, _ in detached} - since

    def files(self, dids: Sequence[Did]) -> Iterator[Any]:
        """Yields a line for each file of these datasets. Rucio reads each in one statement."""
        return self.connection.lines("/dids/bulkfiles", body={"dids": _named(dids)}, keys=_FILE)

    def json_keys(self, did: Did) -> Mapping[str, Any]:
        """Returns the JSON metadata of a DID that exists. The call for many DIDs would add the keys
        of their parents before Rucio 41, and a parent may be private."""
        if re.search(r"[^\w.#-]", did.name):
            self.count(did, "NONE")  # Rucio answers {} for a name that it has misread
        try:
            return dict(self.connection.document(f"/dids/{_path(did)}/meta", {"plugin": "JSON"}) or {})
        except SourceError as error:
            if isinstance(error, SourceRefusal) and error.kind == "UnsupportedMetadataPlugin":
                return {}
            raise SourceError(f"{error}; if the source stores no JSON metadata, give --metadata columns") from error

    def json_keys_of_many(self, dids: Sequence[Did]) -> dict[Did, Mapping[str, Any]]:
        """Returns the same for several DIDs, in one request where the source can."""
        if not release.lists_json_in_bulk(self.release):
            return {did: self.json_keys(did) for did in dids}
        lines = self.connection.patiently(lambda: _for_each(dids, "/dids/bulkmeta", self._metadata(dids, "JSON")))
        return {
            did: {key: metadata[key] for key in metadata if key not in ("scope", "name")}
            for did, metadata in lines.items()
        }

    def replicas(self, files: Sequence[Did], rses: Iterable[str], schemes: Iterable[str]) -> dict[Did, Any]:
        """Returns the line of each file, with its replicas at these RSEs in any state."""
        asked = {"rse_expression": "|".join(sorted(rses)), "schemes": sorted(schemes), "domain": "wan"}
        plain = {"all_states": True, "ignore_availability": True, "resolve_archives": False, "sort": "random"}
        body = {"dids": _named(files), **asked, **plain}
        lines = self.connection.lines("/replicas/list", body=body, keys="bytes adler32 md5 rses")
        return _for_each(files, "/replicas/list", {did_of(line): line for line in lines})

    # ---- what marks data as open

    def open_data(self, state: Optional[str] = None) -> dict[Did, list[str]]:
        """Returns the states that Rucio lists for each name. The list has those of all VOs, and its
        pages are in no fixed order, so it is asked for at once."""
        states: dict[Did, list[str]] = {}
        self.unknown_states = {}
        for line in self.connection.document("/opendata/dids", {"state": state} if state else None, "dids")["dids"]:
            name = str(line["state"])
            states.setdefault(did_of(line), []).append(open_states.of_name(name))
            if name not in open_states.LETTERS:
                self.unknown_states[did_of(line)] = name
        return states

    def entry(self, did: Did) -> Optional[OpenDataValues]:
        """Returns what makes a DID open data; None if the source says that it is none."""
        try:
            answer = self.connection.document(f"/opendata/dids/{_path(did)}", {"meta": "1", "files": "0"}, "state")
        except SourceRefusal as error:
            if error.kind == "OpenDataDataIdentifierNotFound" and f" {did} " in error.message:
                return None
            self.count(did, "NONE")  # says so if the name is the cause
            if error.status == 404 and not error.kind and "/" in did.name:
                raise UnfitData(
                    f"the source's server cannot read this name in a URL of open data ({error}); {_NO_DECODE}. If it"
                    " has no open-data states, give --no-states"
                ) from error
            raise
        self._note_time(OPEN_DATA, did, answer)
        if answer["state"] not in open_states.LETTERS:
            return IN_UNKNOWN_STATE
        return OpenDataValues(
            answer["state"], _document(answer.get("meta")), answer.get("doi"), answer.get("record_id")
        )

    def in_scope(self, scope: str) -> set[Did]:
        """Returns the collections of a scope."""
        path = f"/dids/{quote(scope, safe='')}/dids/search"
        names = self._until_steady(lambda: self.connection.lines(path, {"type": "collection"}))
        return {Did(scope, name) for name in names}

    def locked_at(self, rse: str) -> set[tuple[Did, str]]:
        """Returns each dataset that a rule keeps at an RSE, with the id of the rule."""
        path, query = f"/locks/{quote(rse, safe='')}", {"did_type": "dataset"}
        return self._until_steady(lambda: map(_lock, self.connection.lines(path, query, keys="rule_id")))

    def still_locked(self, dids: Sequence[Did], rses: Collection[str], witness: Did) -> set[Did]:
        """Returns those datasets that a rule keeps at these RSEs. `witness` is another such one. It
        is asked for last, so an answer that ends with its locks is whole."""

        def ask() -> set[Did]:
            body = {"dids": [{**named, "type": "dataset"} for named in _named([*dids, witness])]}
            lines = list(self.connection.lines("/locks/bulk_locks_for_dids", body=body, keys="rse"))
            if not lines or did_of(lines[-1]) != witness:
                raise UnsureAnswer("the answer to /locks/bulk_locks_for_dids ends early")
            return {did_of(line) for line in lines if line["rse"] in rses} - {witness}

        return self.connection.patiently(ask)

    def ruled(self, rule_id: str) -> set[Did]:
        """Returns the DID of a rule; nothing if the rule has ended."""
        rule = self._rule(rule_id)
        return set() if rule is None else {did_of(rule)}

    def rules_of(self, file: Did) -> list[Any]:
        """Returns the rules that lock a file; none if the server cannot read its name in a URL."""
        try:
            ids = [line["id"] for line in self.connection.lines(f"/dids/{_path(file)}/associated_rules", keys="id")]
        except SourceRefusal:
            if "/" not in file.name:
                raise
            return []
        return [rule for rule in map(self._rule, ids) if rule is not None]

    def _rule(self, rule_id: str) -> Any:
        """Returns the columns of a rule that are needed; None if it has ended."""
        if rule_id not in self._rules:
            try:
                rule = self.connection.document(f"/rules/{quote(rule_id, safe='')}", keys=_RULE)
            except SourceRefusal as error:
                if error.kind == "RuleNotFound":
                    return None
                raise
            self._rules[rule_id] = {key: rule[key] for key in _RULE.split()}
        return self._rules[rule_id]

    def _until_steady(self, ask: Callable[[], Iterable[T]]) -> set[T]:
        """Returns the union of several answers, since any one may be cut. It stops asking when an
        answer has all that was seen, and nothing else."""
        seen = self.connection.patiently(lambda: set(ask()))
        for _ in range(LISTINGS_MAX - 1):
            if (again := self.connection.patiently(lambda: set(ask()))) == seen:
                break
            seen |= again
        return seen

    # ---- storage

    def scopes(self) -> set[str]:
        """Returns the names of all scopes. Newer releases of Rucio list each with its account."""
        return {line["scope"] if isinstance(line, dict) else line for line in self.connection.document("/scopes/")}

    def received_scopes(self) -> set[str]:
        """Returns the scopes that nsync writes at the source, for other members. They belong to
        accounts whose names begin with `nsync-`."""

        def accounts() -> set[str]:
            return {
                line["account"] for line in self.connection.lines("/accounts/", {"account": "nsync-*"}, keys="account")
            }

        def ask() -> set[str]:
            listed = accounts()
            if listed != accounts():
                raise UnsureAnswer("two lists of its accounts differ: they are changing, or a list was truncated")
            return listed

        scopes: set[str] = set()
        for account in self.connection.patiently(ask):
            try:
                scopes.update(self.connection.document(f"/accounts/{quote(account, safe='')}/scopes/"))
            except SourceRefusal as error:
                if error.kind != "ScopeNotFound":
                    raise
        return scopes

    def rses(self, expression: str) -> dict[str, Any]:
        """Returns the RSEs of an expression with their attributes, except those that stand for the
        storage of other members. Raises ConfigError if it is wrong, or selects nothing.

        It asks again for the expression without the RSEs that it has, until Rucio says that this is
        the empty set. That error proves the list whole.
        """
        own: dict[str, Any] = {}
        foreign: list[str] = []

        def take(names: set[str]) -> None:
            for name in sorted(names)[: RSES_MAX + 1 - len(own)]:
                attributes = self.connection.document(f"/rses/{quote(name, safe='')}/attr/")
                if ORIGIN in attributes:
                    # One term leaves out all RSEs of a member, so that any number fits the URL.
                    term = f"{ORIGIN}={attributes[ORIGIN]}"
                    foreign.append(term if _TERM.fullmatch(term) and term not in foreign else name)
                    return
                own[name] = attributes

        def ask() -> None:
            while len(own) <= RSES_MAX:
                rest = "\\".join([f"({expression})", *foreign, *own])
                new = {line["rse"] for line in self.connection.lines("/rses/", {"expression": rest}, keys="rse")}
                if not new or not new.isdisjoint([*foreign, *own]):
                    raise UnsureAnswer("the answer to /rses/ is empty, or names other RSEs than were asked for")
                take(new)
            raise ConfigError(f"--rse {expression} selects more than {RSES_MAX} RSEs; choose those that are open")

        try:
            self.connection.patiently(ask)
        except SourceRefusal as error:
            if error.kind != "InvalidRSEExpression":
                raise
            if not (own or foreign) or "empty set" not in error.message:
                cause = error.message.rpartition("Details: ")[2]
                raise ConfigError(
                    f"the source finds no RSE for --rse {expression} ({cause}); name the RSEs that anybody may read"
                ) from error
        return dict(sorted(own.items()))

    def rse(self, name: str) -> tuple[Any, Any]:
        """Returns the columns and the protocols of an RSE."""
        path = f"/rses/{quote(name, safe='')}"
        try:
            protocols = self.connection.document(f"{path}/protocols")
        except SourceRefusal as error:
            if error.kind != "RSEProtocolNotSupported":
                raise
            protocols = []
        return self.connection.document(path, keys="rse_type"), protocols


def did_of(line: Any) -> Did:
    """Returns the DID that a line is about."""
    try:
        return Did(line["scope"], line["name"])
    except (KeyError, TypeError) as error:
        raise UnsureAnswer(f"the source has sent {fields.show(line)} in place of a DID") from error


def _for_each(dids: Sequence[Did], path: str, lines: dict[Did, Any]) -> dict[Did, Any]:
    """Returns an answer that has a line for each DID. Raises UnsureAnswer for any other."""
    if lines.keys() != set(dids):
        raise UnsureAnswer(f"{path} has answered for {len(lines)} of {len(set(dids))} files")
    return lines


def _document(value: Any) -> Any:
    """A Rucio on Oracle sends a document as the text that it has stored."""
    if isinstance(value, str):
        with suppress(ValueError):
            value = json.loads(value)
    return value or None


def _time(text: str) -> datetime:
    try:
        return parsedate_to_datetime(text)
    except (TypeError, ValueError) as error:
        raise UnsureAnswer(f"the source has sent {fields.show(text)} in place of a time") from error


def _detachment(line: Any) -> tuple[Did, Optional[str]]:
    return did_of(line), line["deleted_at"]


def _lock(line: Any) -> tuple[Did, str]:
    return did_of(line), line["rule_id"]


def _named(dids: Iterable[Did]) -> list[dict[str, str]]:
    return [{"scope": did.scope, "name": did.name} for did in dids]


def _typed(did: Did) -> dict[str, str]:
    """Names a DID for /dids/bulkmeta. CMS's schema demands the type that fits the name, and the
    list of open data tells none. Rucio itself ignores the type, so it does no harm elsewhere."""
    named = {"scope": did.scope, "name": did.name}
    for did_type, form in _CMS_NAMES.items():
        if form.fullmatch(did.name):
            return {**named, "type": did_type}
    return named


def _path(did: Did) -> str:
    return f"{quote(did.scope, safe='')}/{quote(did.name, safe='')}"


def _row(line: Any) -> SourceRow:
    did_type = line["did_type"][0]
    shared = (*fields.METADATA, *later_columns.NAMES, *_FLAGS)
    columns = {key: line[key] for key in shared if line.get(key) is not None}
    columns = {key: value for key, value in columns.items() if value is not False}
    if did_type != fields.FILE:
        columns.pop("events", None)  # they follow from the content
    times = f"{line['created_at']} {line['updated_at']} {line['closed_at']}"
    return SourceRow(did_type, bool(line["is_open"]), line["length"], line["bytes"], times, columns)
