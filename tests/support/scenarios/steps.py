"""Runs the steps of a history on three Rucio databases: what their users, daemons, bridges and
networks do.

Users know only a few names, so they often meet. They work in the scopes atlas, cms and belle2, in
the shared scope atlas.shared, and in a private scope of each instance. A bridge must never change
the local rows of an instance: see `LOCAL_ROWS`.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from rucio.core import rse

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Constituent, Did, Fact, Replica, Rse, Scope, ends_of
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.signing import verify
from tests.support.databases.instances import EXPRESSION, Instance, settle
from tests.support.fixed_keys import CHARTER, KEYS, NAMES
from tests.support.scenarios.own_scopes import OwnScopes
from tests.support.scenarios.user_actions import DAEMONS, TAPE, Act, do

# ---- local rows, which no bridge may change (R7.4)

_LOCAL = "NOT EXISTS (SELECT 1 FROM rse_attr_map a WHERE a.rse_id = r.rse_id AND a.key = 'nsync_origin')"
LOCAL_ROWS = {
    "rules": "SELECT id, account, state, rse_expression, copies, locked, expires_at, locks_ok_cnt FROM rules",
    "locks": "SELECT * FROM locks",
    "dataset locks": "SELECT scope, name, rule_id, rse_id, account, state FROM dataset_locks",
    "requests": "SELECT * FROM requests",
    "quotas": "SELECT * FROM account_limits",
    "use of quotas": "SELECT * FROM account_usage",
    "counts of locks": "SELECT * FROM updated_account_counters",
    "own replicas": (
        f"SELECT scope, name, rse_id, bytes, path, state, lock_cnt, tombstone FROM replicas r WHERE {_LOCAL}"
    ),
    "followers": "SELECT * FROM dids_followed",
    "own storage": f"SELECT * FROM rse_protocols r WHERE {_LOCAL}",
}
EXPIRY = "SELECT scope, name, expired_at, eol_at, suppressed FROM dids"


def local_rows(instance: Instance) -> dict[str, Any]:
    found: dict[str, Any] = {what: frozenset(instance.query(query)) for what, query in LOCAL_ROWS.items()}
    found["expiry"] = {(scope, name): tuple(rest) for scope, name, *rest in instance.query(EXPIRY)}
    return found


def check_local_rows(instance: str, before: dict[str, Any], after: dict[str, Any]) -> None:
    for what in LOCAL_ROWS:
        assert after[what] == before[what], (
            f"the bridge of {instance} changed {what}: {sorted(before[what] ^ after[what], key=repr)}"
        )
    there = before["expiry"].keys() & after["expiry"].keys()
    assert {did: after["expiry"][did] for did in there} == {did: before["expiry"][did] for did in there}, (
        f"the bridge of {instance} changed when a DID expires"
    )
    new = after["expiry"].keys() - there
    assert not any(after["expiry"][did][0] for did in new), f"at {instance} a new DID expires"


# ---- what users changed


class Changes:
    """Notes what the users of one instance did to its rows. Only there its rows may differ from the
    catalogue (R7.5)."""

    def __init__(self) -> None:
        self.added: set[Fact] = set()
        self.removed: set[Fact] = set()
        self.changed: set[Fact] = set()

    def note(self, before: Mapping[Fact, object], after: Mapping[Fact, object]) -> None:
        self.added |= after.keys() - before.keys()
        self.removed |= before.keys() - after.keys()
        self.changed |= {fact for fact in before.keys() & after.keys() if before[fact] != after[fact]}


_METADATA = ", ".join(f"d.{name}" for name in (*sorted(fields.METADATA), "monotonic", "hidden", "obsolete"))
_OPEN = "o.state, i.doi, n.record_id"
_HANGING = (
    "LEFT JOIN dids_opendata o ON o.scope = d.scope AND o.name = d.name LEFT JOIN dids_opendata_doi i ON i.scope ="
    " d.scope AND i.name = d.name LEFT JOIN dids_opendata_record n ON n.scope = d.scope AND n.name = d.name"
)
_DOCUMENTS = (
    " LEFT JOIN did_meta m ON m.scope = d.scope AND m.name = d.name LEFT JOIN dids_opendata_meta w ON w.scope = d.scope"
    " AND w.name = d.name"
)


def rows_of(instance: Instance) -> dict[Fact, object]:
    """Returns every DID, attachment, constituent and replica in the database, each with its values
    that can change."""
    found: dict[Fact, object] = {}
    has_json = instance.engine.dialect.name == "postgresql"
    json_columns, json_tables = (", CAST(m.meta AS text), CAST(w.meta AS text)", _DOCUMENTS) if has_json else ("", "")
    dids = (
        f"SELECT d.scope, d.name, d.did_type, d.is_open, {_OPEN}, {_METADATA}{json_columns} FROM dids d"
        f" {_HANGING}{json_tables}"
    )
    for scope, name, *rest in instance.query(dids):
        found[Did(scope, name)] = tuple(rest)
    for kind, table in ((Attachment, "contents"), (Constituent, "archive_contents")):
        for scope, name, child_scope, child_name in instance.query(
            f"SELECT scope, name, child_scope, child_name FROM {table}"
        ):
            found[kind(Did(scope, name), Did(child_scope, child_name))] = ()
    replicas = (
        "SELECT r.scope, r.name, s.rse, a.value, r.state, r.path FROM replicas r JOIN rses s ON s.id = r.rse_id "
        "LEFT JOIN rse_attr_map a ON a.rse_id = s.id AND a.key = 'nsync_origin'"
    )
    for scope, name, rse_name, origin, state, path in instance.query(replicas):
        place = Rse(instance.name, rse_name) if origin is None else Rse(origin, rse_name[len(origin) + 1 :])
        found[Replica(Did(scope, name), place)] = (state, path)
    return found


# ---- the history


class Story:
    """Does the steps of a history to three instances, and notes what has happened."""

    def __init__(self, instances: Sequence[Instance]) -> None:
        self.instances = {instance.name: instance for instance in instances}
        for index, instance in enumerate(self.instances.values()):
            instance.now_ms += 10_000 + (0, 9_000, -9_000)[index]  # the clocks of the instances differ
            add_tape(instance)
        self.changes = {name: Changes() for name in NAMES}
        self.own_scopes = {name: OwnScopes(instance) for name, instance in self.instances.items()}
        self._own: dict[str, dict[str, Any]] = {}
        self.done: Counter[str] = Counter()
        """How often Rucio did each action that users asked for."""

    def act(self, act: Act) -> None:
        self.local(act.who, lambda instance: self.done.update({act.what: do(instance, act)}))

    def run(self, who: str, daemon: str) -> None:
        self.local(who, DAEMONS[daemon])

    def local(self, who: str, what: Callable[[Instance], None]) -> None:
        """Lets users or daemons change a database, and notes what they changed."""
        instance = self.instances[who]
        before = rows_of(instance)
        what(instance)
        self.changes[who].note(before, rows_of(instance))
        self.own_scopes[who].note_users()
        self._own.pop(who, None)

    def work(self, who: str) -> int:
        """Lets the bridge publish and apply everything, and checks that it changes no local rows.
        Returns how many changesets took effect."""
        instance = self.instances[who]
        before = self._own.get(who) or local_rows(instance)
        done = instance.work()
        self._own[who] = local_rows(instance) if done else before
        check_local_rows(who, before, self._own[who])
        self.own_scopes[who].note_run()
        return done

    def fetch(self, who: str, source: str, seed: int = 0) -> None:
        """Lets `who` take everything that `source` has. With a seed, the segments come in random
        order and random batches, and some come twice."""
        reader, other = self.instances[who], self.instances[source]
        if not seed:
            reader.fetch(other)
            return
        rng = random.Random(seed)
        frames = other.frames()
        frames += rng.sample(frames, len(frames) // 2)
        rng.shuffle(frames)
        while frames:
            size = rng.randint(1, 4)
            batch, frames = frames[:size], frames[size:]
            reader.bridge.peer_log.receive(batch, source)
            if rng.random() < 0.3:
                self.work(who)

    def restart(self, who: str) -> None:
        """Starts the bridge of `who` anew."""
        instance = self.instances[who]
        instance.bridge = Bridge(instance.engine, CHARTER, instance.bridge.me, KEYS[who].sign, verify, EXPRESSION)

    def settle(self) -> None:
        """Lets all instances receive everything, twice. In between, parked rows are tried again,
        because what they waited for may have come."""
        before = {name: local_rows(instance) for name, instance in self.instances.items()}
        settle(list(self.instances.values()))
        for instance in self.instances.values():
            instance.bridge.retry_parked(instance.now_ms)
        settle(list(self.instances.values()))
        for name, instance in self.instances.items():
            self._own[name] = local_rows(instance)
            check_local_rows(name, before[name], self._own[name])
            self.own_scopes[name].note_run()


def add_tape(instance: Instance) -> None:
    """Adds a non-deterministic RSE that is shared."""
    with instance.session() as session:
        at = rse.add_rse(TAPE, deterministic=False, session=session)
        read_write = {"read": 1, "write": 1, "delete": 1}
        domains = {"lan": read_write, "wan": {**read_write, "third_party_copy_read": 1, "third_party_copy_write": 1}}
        impl = {
            "impl": "rucio.rse.protocols.posix.Default",
            "scheme": "file",
            "hostname": "localhost",
            "port": 0,
            "prefix": "/tape/",
        }
        rse.add_protocol(at, {**impl, "domains": domains}, session=session)
        rse.add_rse_attribute(at, "OpenData", True, session=session)


def dids_of(fact: Fact) -> tuple[Did, ...]:
    """Returns the DIDs that a fact is about."""
    return (fact,) if isinstance(fact, Did) else tuple(end for end in ends_of(fact) if isinstance(end, Did))


def names_of(fact: Fact) -> set[tuple[str, ...]]:
    """Returns the scopes, RSEs and DIDs of a fact, in the form in which rows name them."""
    if isinstance(fact, (Scope, Rse)):
        return {tuple(fact[1:])}
    return {(did.scope, did.name) for did in dids_of(fact)}
