"""Runs random histories in which many files change at once, and returns all that can be seen at
their end.

The steps do not depend on the databases, so the same seed can be run in bulk and fact by fact.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any

from sqlalchemy import bindparam, text

from nsync.core.namespace.keys import Did
from nsync.core.namespace.ops import Grant, encode_grant, encode_revoke
from nsync.errors import ConfigError
from nsync.node import follow_up
from nsync.rucio_bridge.capture import audit, triggers
from nsync.rucio_bridge.completeness.digests import RowDigester
from nsync.rucio_bridge.sums.summing import Sums
from nsync.store import withdrawn
from nsync.store.sql import query_cache
from nsync.wiring import EXTENSIONS
from tests.support.bridge.curating import end_pattern, keep_private, withheld_at
from tests.support.bridge.drift import diff, repair_all
from tests.support.bridge.taking_back import publish, withdraw
from tests.support.databases.instances import Instance, settle
from tests.support.scenarios.steps import add_tape
from tests.support.scenarios.user_actions import TAPE

SCOPES = ("atlas", "atlas.private", "atlas.shared")
"""A shared scope, one of which only open data are shared, and one in which others may write."""
FILES = 6
NAMES = [f"{dataset}.f{number}" for dataset in ("d1", "d2") for number in range(FILES)]
LATER = [f"d3.f{number}" for number in range(FILES)]
"""The files that a history may release."""

VALUES: Sequence[tuple[str, Sequence[Any]]] = (
    *[("datatype", ("AOD", "RAW", None))] * 3,
    ("run_number", (1, 2, None)),
    ("events", (0, 5, None)),
    ("guid", ("0123456789abcdef0123456789abcdef", None)),
    ("project", ("data24", "", "with\ttab", None)),
    ("transient", (True, False)),
    ("hidden", (True, False)),
    ("adler32", ("00000001", "00000002")),
)
DOCUMENTS = (
    None,
    '{"a": 1}',
    '{"a": [2.0], "b": null}',
    '{"a": 1, "b": 2, "c": 3, "d": 4, "e": 5}',
    '{"datatype": "x"}',
    '{"a": 1, "b": "curator@example.org"}',
    f'{{"a": "{"x" * 1001}"}}',
)

_AT = "scope = :scope AND name IN :names"
_RSE = "(SELECT id FROM rses WHERE rse = :rse)"
_ADD_REPLICAS = f"""
    INSERT INTO replicas (rse_id, scope, name, bytes, adler32, state, lock_cnt, created_at, updated_at, path)
    SELECT {_RSE}, scope, name, bytes, adler32, 'A', 0, created_at, updated_at,
        CASE :rse WHEN '{TAPE}' THEN 'x/' || name END
    FROM dids d WHERE {_AT} AND NOT EXISTS (
        SELECT 1 FROM replicas r WHERE r.scope = d.scope AND r.name = d.name AND r.rse_id = {_RSE}
    )
    """
_SEEN = {
    "dids": ", ".join(("scope", "name", "is_open", "bytes", "length", *dict(VALUES))),
    "did_meta WHERE meta <> '{}'": "scope, name, meta",
    "contents": "scope, name, child_name, events, guid",
    "replicas t JOIN rses s ON s.id = t.rse_id": "rse, scope, name, path, state, bytes",
    "collection_replicas t JOIN rses s ON s.id = t.rse_id": "rse, scope, name, state, length, available_replicas_cnt",
    "updated_rse_counters t JOIN rses s ON s.id = t.rse_id GROUP BY rse": "rse, sum(files), sum(bytes)",
    "nsync_comparison": "scope, name",
}


def edit(
    at: Instance, sql: str, scope: str, names: Sequence[str] = NAMES, unheard: bool = False, **values: Any
) -> None:
    """Changes the rows of some files, if they are there."""
    statement = text(sql).bindparams(bindparam("names", expanding=True))
    with at.session() as session, triggers.not_captured(session.connection()) if unheard else nullcontext():
        session.execute(statement, {"scope": scope, "names": list(names), **values})


def add_replicas(at: Instance, rse: str, *where: Any) -> None:
    edit(at, _ADD_REPLICAS, *where, rse=rse)


def delete_replicas(at: Instance, rse: str, *where: Any) -> None:
    edit(at, f"DELETE FROM replicas WHERE {_AT} AND rse_id = {_RSE}", *where, rse=rse)


def set_column(at: Instance, column: str, value: Any, *where: Any) -> None:
    edit(at, f"UPDATE dids SET {column} = :value WHERE {_AT}", *where, value=value)


def set_json(at: Instance, document: str | None, *where: Any) -> None:
    """Replaces the JSON metadata. Rucio keeps them only on PostgreSQL."""
    edit(at, f"DELETE FROM did_meta WHERE {_AT}", *where)
    if document is not None:
        rows = f"SELECT scope, name, CAST(:document AS jsonb), now(), now() FROM dids WHERE {_AT}"
        edit(at, f"INSERT INTO did_meta (scope, name, meta, created_at, updated_at) {rows}", *where, document=document)


def grant_mirror(atlas: Instance, scope: str, prefix: str = "") -> None:
    atlas.bridge.publish_ops([encode_grant(Grant("cms", scope, prefix, ("replica",), None))], atlas.now_ms)


def request_audit(at: Instance) -> None:
    with at.bridge.database.writing() as tx:
        audit.request(tx.connection, "a test")


def begin(instances: Sequence[Instance], scopes: Sequence[str] = SCOPES) -> None:
    """Lets atlas publish two datasets in each scope, and cms mirror them."""
    atlas, cms, _ = instances
    for one in (atlas, cms):
        add_tape(one)
    for scope in scopes:
        for dataset in ("d1", "d2"):
            atlas.publish_dataset(scope, dataset, FILES)
        if scope != "atlas.shared":
            grant_mirror(atlas, scope)
    settle(instances)


class BulkHistory:
    """Publishes some datasets when it is made, and then does random steps."""

    def __init__(self, instances: Sequence[Instance], seed: int) -> None:
        self.instances, self.rng = instances, random.Random(seed)
        self.atlas, self.cms, self.belle2 = instances
        self.scopes = self.rng.sample(SCOPES, self.rng.choice((1, 1, 2)))
        self.has_json = self.atlas.engine.dialect.name == "postgresql"
        self.datasets = {scope: ["d1", "d2"] for scope in self.scopes}
        with query_cache.verifying():
            begin(self.instances, self.scopes)

    @query_cache.verifying()
    def run(self) -> None:
        often = [self.replicas, self.replicas, self.column, self.network, self.network, self.version, self.release]
        if self.has_json:
            often.append(self.json)
        rare = [self.state, self.rights, self.leave, self.local, self.mend, self.withdraw_or_undo]
        for _ in range(self.rng.randint(12, 30)):
            self.rng.choice(often if self.rng.random() < 0.75 else rare)()
        for one in self.instances:
            request_audit(one)
        for _ in range(2):
            settle(self.instances)
            for one in self.instances:
                one.bridge.retry_parked(one.now_ms)
        settle(self.instances)

    def where(self, most: int | None = None) -> tuple[str, Sequence[str]]:
        """Returns a scope, and some of its files."""
        scope = self.rng.choice(self.scopes)
        known = [*NAMES, *LATER] if "d3" in self.datasets[scope] else NAMES
        names = self.rng.choice((known, known[-FILES:], *(self.rng.sample(known, count) for count in (1, 4, 7))))
        return scope, names[:most]

    def change(self, at: Instance, edits: Callable[..., None], most: int | None = None) -> None:
        """Changes some files. Sometimes no trigger reports it, and an audit follows at once. Else a
        drain fact by fact could find the change earlier, when it reads the file for another
        reason."""
        if unheard := self.rng.random() < 0.1:
            at.work()
        edits(*self.where(most), unheard)
        if unheard:
            request_audit(at)
            at.work()

    def replicas(self) -> None:
        change = self.rng.choice((add_replicas, add_replicas, delete_replicas))
        at = self.rng.choice((self.atlas, self.cms))
        self.change(at, partial(change, at, self.rng.choice(("DISK", TAPE))))

    def column(self) -> None:
        column, values = self.rng.choice(VALUES)
        at = self.rng.choice((self.atlas, self.atlas, self.atlas, self.cms))
        most = 2 if column in ("hidden", "adler32") else None
        self.change(at, partial(set_column, at, column, self.rng.choice(values)), most)

    def json(self) -> None:
        at = self.rng.choice((self.atlas, self.atlas, self.atlas, self.cms))
        self.change(at, partial(set_json, at, self.rng.choice(DOCUMENTS)))

    def release(self) -> None:
        """Publishes new files, of which some have JSON keys or a second replica."""
        scope = self.rng.choice(self.scopes)
        if "d3" in self.datasets[scope]:
            return
        self.atlas.add_files(scope, LATER)
        add_replicas(self.atlas, TAPE, scope, self.rng.sample(LATER, self.rng.choice((1, FILES))))
        for count in (FILES, self.rng.randint(1, 3)) if self.has_json else ():
            set_json(self.atlas, self.rng.choice(DOCUMENTS), scope, self.rng.sample(LATER, count))
        self.datasets[scope].append("d3")
        publish(self.atlas, Did(scope, "d3"), [Did(scope, name) for name in LATER])

    def version(self) -> None:
        """Puts known files into a further dataset, which need not be public, or in their scope."""
        (scope, names), of_dataset = self.where(), self.rng.choice(self.scopes)
        name = f"v{len(self.datasets[of_dataset])}"
        self.datasets[of_dataset].append(name)
        if self.rng.random() < 0.7:
            publish(self.atlas, Did(of_dataset, name), [Did(scope, file) for file in names])
            return
        self.atlas.add_did(of_dataset, name)
        self.atlas.work()
        self.atlas.attach(of_dataset, name, [(scope, file) for file in names])

    def withdraw_or_undo(self) -> None:
        """Withdraws a dataset, or shares it again. Sometimes it does both."""
        scope = self.rng.choice(self.scopes)
        dataset = Did(scope, self.rng.choice(self.datasets[scope]))
        for _ in range(self.rng.choice((1, 2, 2))):
            with self.atlas.engine.connect() as connection:
                is_withdrawn = bool(withdrawn.among(connection, [dataset]))
            with suppress(ConfigError):
                withdraw(self.atlas, dataset, undo=is_withdrawn)

    def network(self) -> None:
        one, other = self.rng.sample(self.instances, 2)
        if self.rng.random() < 0.6:
            settle(self.instances)
        else:
            other.work(), one.fetch(other), one.work()

    def state(self) -> None:
        change = self.rng.choice(("state = 'D'", "state = 'C'", "state = 'A'", "path = 'y/' || name", "bytes = 3"))
        at, rse = self.rng.choice((self.atlas, self.cms)), self.rng.choice(("DISK", TAPE))
        self.change(at, partial(edit, at, f"UPDATE replicas SET {change} WHERE {_AT} AND rse_id = {_RSE}", rse=rse), 5)

    def rights(self) -> None:
        scope, prefix = self.rng.choice(self.scopes), self.rng.choice((None, "", "d1"))
        with self.atlas.bridge.database.quick_read() as tx:
            given = [one for one in tx.catalogue.rulings.grants_to(self.cms.bridge.me) if one.grant.scope == scope]
        if ops := [encode_revoke(one.revoke) for one in given if not one.revocations]:
            self.atlas.bridge.publish_ops(ops, self.atlas.now_ms)
        if prefix is not None:
            grant_mirror(self.atlas, scope, prefix)

    def leave(self) -> None:
        """Takes a file out of its dataset, or withdraws it."""
        (scope, (name,)), atlas = self.where(1), self.atlas
        if self.rng.random() < 0.5:
            edit(atlas, "DELETE FROM contents WHERE child_scope = :scope AND child_name IN :names", scope, [name])
            return
        with suppress(ConfigError):
            withdraw(atlas, Did(scope, name))

    def local(self) -> None:
        """Does what makes rows wait or stay."""
        (scope, names), what = self.where(2), self.rng.randrange(4)
        if what == 0:
            with suppress(ConfigError):
                self.belle2.bridge.hide(Did(scope, names[0]), self.belle2.now_ms)
        elif what == 1:
            edit(self.belle2, f"UPDATE replicas SET lock_cnt = 1 WHERE {_AT}", scope, names)
        elif what == 2:
            set_column(self.belle2, "adler32", "00000003", scope, names, True)
        else:
            patterns = self.rng.choice(((), ("datatype",), ("a",)))
            keep_private(self.atlas, *patterns)
            for pattern in () if patterns else ("datatype", "a"):
                end_pattern(self.atlas, pattern)

    def mend(self) -> None:
        at, what = self.rng.choice(self.instances), self.rng.randrange(3)
        if what == 0:
            request_audit(at)
        elif what == 1:
            at.bridge.rebuild(at.now_ms)
        else:
            repair_all(at)


def seen(at: Instance) -> set[tuple[str, str]]:
    """Returns what an operator or a user can see at an instance: each thing with its kind."""
    with at.bridge.database.reading() as tx:
        renewed = Sums(tx, RowDigester(tx)).renew_due()
    # It writes the dataset replicas.
    follow_up.record(at.bridge, EXTENSIONS, follow_up.FollowUp((), None, renewed), at.now_ms)
    found: dict[str, Any] = {
        **{source.split()[0]: at.query(f"SELECT {columns} FROM {source}") for source, columns in _SEEN.items()},
        "catalogue": at.catalogue().items(),
        "conflicts": [(fact, *one[:4]) for fact, its in at.conflicts().items() for one in its],
        "parked": at.parked(),
        "withheld": withheld_at(at),
        "drift": diff(at).drifts,
    }
    return {(kind, repr(one)) for kind, its in found.items() for one in its}


def ops_in_runs(at: Instance) -> int:
    """Returns how many ops are listed as runs."""
    return len(at.query("SELECT DISTINCT branch, seq FROM nsync_about WHERE node & 3 = 3"))


def packed(at: Instance) -> int:
    return len(at.query("SELECT name FROM nsync_did WHERE branch IS NOT NULL"))
