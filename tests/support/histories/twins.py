"""Checks that other members never change a site's private rows, and never get them into a log or to
a reader (R7.27).

A test gives each private value and name a `mark`, and tells a `PrivatePart` which DIDs and keys are
private. The checker reads Rucio's tables with plain SQL, and asks nsync nothing. So it serves any
Rucio: a home, a grantee, a mirror, or the site of a follower.

    private = PrivatePart(engine)
    private.watch([("atlas.data", "skim"), ("atlas.data", mark("file"))])
    private.watch_keys(["phone", "hush_*"])
    ...
    private.require_unchanged()
    require_no_mark("the logs", decoded_ops(frames))
    require_no_mark("a reader", anonymous_answers(client, names))
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable
from fnmatch import fnmatchcase

from sqlalchemy import bindparam, inspect, text

from nsync.core.log.segment import decode_frame
from nsync.core.namespace.ops import decode_op

Names = tuple[str, str]
"""The scope and name of a DID, as Rucio's columns have them."""

_MARK = re.compile(r"embargoed-[\w.-]*")
_TABLES = (
    *("dids", "did_meta", "contents", "archive_contents", "replicas", "rules", "locks"),
    *("dids_opendata", "dids_opendata_doi", "dids_opendata_meta", "dids_opendata_record"),
)
_WITH_KEYS = ("dids", "did_meta", "dids_opendata_meta")
_OF_DAEMONS = {"updated_at", "is_new", "rule_evaluation", "accessed_at", "access_cnt"}
"""The columns that Rucio's daemons write in any case."""
_ROUTES = ("record", "files", "content")


def mark(what):
    """Returns a name or value that occurs nowhere but in a private row."""
    return f"embargoed-{what}"


class PrivatePart:
    """Holds the private rows of one Rucio as its own users have left them."""

    def __init__(self, engine, schema=None):
        self._engine, self._prefix = engine, f"{schema}." if schema else ""
        self._tables = [table for table in _TABLES if inspect(engine).has_table(table, schema)]
        self.names: set[Names] = set()
        self._with_foreign_links: set[Names] = set()
        self._patterns: tuple[str, ...] = ()
        self._only_of: Collection[Names] = ()
        self._rows = set()

    def watch(self, names: Iterable[Names], same_files: Collection[Names] = ()):
        """Adds DIDs with their present rows. The `same_files` may get the links and replicas of
        others."""
        self.names.update(names)
        self._with_foreign_links.update(same_files)
        self._rows = self._read()

    def watch_keys(self, patterns: Iterable[str], only_of: Collection[Names] = ()):
        """Says which columns, JSON keys and keys of documents are private from now on, in all DIDs
        or `only_of` some. Their present values must stay."""
        self._patterns, self._only_of = tuple(patterns), only_of
        self._rows = self._read()

    def has_key(self, key):
        return any(fnmatchcase(key, pattern) for pattern in self._patterns)

    def forget(self, names: Iterable[Names]):
        """Leaves out DIDs that the site's users have erased or published."""
        self.names.difference_update(names)
        self._with_foreign_links.intersection_update(self.names)
        self._rows = self._read()

    def require_unchanged(self):
        rows = self._read()
        assert rows == self._rows, f"private rows have gone: {self._rows - rows}; and have come: {rows - self._rows}"

    def _read(self):
        found = set()
        with self._engine.connect() as connection:
            for table in self._tables if self.names else ():
                is_link = table.endswith("contents")
                named = "name IN :names OR child_name IN :names" if is_link else "name IN :names"
                source = f"{self._prefix}{table}"
                if table == "replicas":
                    is_foreign = f"SELECT 1 FROM {self._prefix}rse_attr_map a WHERE a.rse_id = r.rse_id"
                    source = f"(SELECT r.*, ({is_foreign} AND a.key = 'nsync_origin') AS is_foreign FROM {source} r) t"
                query = text(f"SELECT * FROM {source} WHERE {named}").bindparams(bindparam("names", expanding=True))
                for row in connection.execute(query, {"names": sorted(name for _, name in self.names)}).mappings():
                    if self._is_private(row):
                        found.add((table, repr({key: row[key] for key in row if key not in _OF_DAEMONS})))
            found.update(self._private_values(connection))
        return found

    def _private_values(self, connection):
        for table in set(self._tables).intersection(_WITH_KEYS) if self._patterns else ():
            for row in connection.execute(text(f"SELECT * FROM {self._prefix}{table}")).mappings():
                did, values = (row["scope"], row["name"]), row.get("meta", row) or {}
                if self._only_of and did not in self._only_of:
                    continue
                for key, value in (json.loads(values) if isinstance(values, str) else values).items():
                    if value is not None and self.has_key(key):
                        yield table, repr((did, key, value))

    def _is_private(self, row):
        did, child = (row["scope"], row["name"]), (row.get("child_scope"), row.get("child_name"))
        if row.get("is_foreign") and did in self._with_foreign_links:
            return False
        return did in self.names or child in self.names - self._with_foreign_links


def decoded_ops(frames):
    """Returns all that some segments say."""
    return [part for frame in frames for op in decode_frame(frame).ops for part in decode_op(op)]


def anonymous_answers(client, names: Iterable[Names], of_nsync=True, routes=_ROUTES, files=True):
    """Returns what a Flask client gets without a login, by Rucio's own routes and those of nsync.
    Ask only for names without a mark, since an error repeats the name."""
    paths = ["/opendata/public/dids", *(["/nsync/public/records"] if of_nsync else [])]
    for scope, name in names:
        paths.append(f"/opendata/public/dids/{scope}/{name}?files={int(files)}&meta=1&doi=1")
        paths += [f"/nsync/public/{route}?scope={scope}&name={name}" for route in routes if of_nsync]
    answers = {path: client.get(path) for path in paths}
    assert not [path for path, answer in answers.items() if answer.status_code == 500]
    return {path: answer.text for path, answer in answers.items()}


def require_no_mark(where, found, released=()):
    """Fails for each mark but those that the operator has `released`."""
    marks = sorted(set(_MARK.findall(repr(found))).difference(released))
    assert not marks, f"{where} has {marks}"
