"""Changes a source at random, with the functions of Rucio's core. Each transaction is reported."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import count
from random import Random
from typing import Any, Optional

from rucio.common.types import InternalScope
from rucio.core import did, opendata, replica
from rucio.core.rse import get_rse_id
from rucio.db.sqla import models
from rucio.db.sqla.constants import DIDType, LockState, OpenDataDIDState, ReplicaState, RuleGrouping, RuleState
from sqlalchemy import text
from sqlalchemy.orm import Session

from tests.support.databases.instances import REFUSALS, ROOT, Instance
from tests.support.importing.oracle import COLUMNS, Seen, SeenCollection, seen_at

SCOPE, OPEN_RSES, PRIVATE_RSE = "atlas.open", ("OPEN_A", "OPEN_B"), "DISK"
COLLECTIONS_MAX = 7
"""Limits the collections at the source, so that changes meet, and a round stays short."""

_INNER = InternalScope(SCOPE)
_END_RULE = text("DELETE FROM rules WHERE name = :name")


class _NothingFits(Exception):
    """Says that the source has nothing on which a step could work."""


class SourceCurator:
    """Does what the people and daemons of a source do, which marks its data for `select`. A
    Rucio 35 has no states."""

    def __init__(self, source: Instance, rng: Random, select: str, tell: Callable[[str, Seen], None]) -> None:
        self._source, self._rng, self._tell = source, rng, tell
        self._has_states, self._has_rules = select != "no-states", select == "rse"
        self._states = ["PUBLIC", "PUBLIC", "DRAFT", None, *(["PUBLIC"] if select == "open-data" else [None] * 2)]
        self._numbers, self._seen = count(1), Seen()
        self.lost_files: set[str] = set()

    def step(self) -> None:
        """Takes one step that fits, and that Rucio allows."""
        steps = [self.publish, self.collect, self.grow, self.grow, self.detach, self.detach, self.describe]
        steps += [self.describe, self.remove, self.lose_replicas, self.add_replicas, self.lose_file, self.disable]
        steps += [self.record, self.record, self.turn, self.turn] * self._has_states
        steps += [self.turn_rule, self.turn_rule] * self._has_rules
        while True:
            with suppress(_NothingFits, *REFUSALS):
                return self._rng.choice(steps)()

    def close_all(self) -> None:
        """Closes what was left open."""
        for name in [name for name, one in self._seen.items() if one.is_open]:
            self._set_open(name, False)

    def lift_suspensions(self) -> bool:
        """Makes PUBLIC all that is SUSPENDED. Tells whether there was any."""
        names = [name for name, one in self._seen.items() if one.state == "SUSPENDED"]
        for name in names:
            self._update(name, state=OpenDataDIDState.PUBLIC)
        return bool(names)

    # ---- the steps

    def publish(self, state: Optional[str] = "") -> None:
        """Makes a closed dataset. Some have no state, or stay drafts."""
        self._make(f"d{next(self._numbers)}", DIDType.DATASET, self._new_files(), state)

    def collect(self, state: Optional[str] = "") -> None:
        """Makes a container of datasets, or of containers."""
        is_dataset = self._seen[self._pick()].is_dataset
        names = [name for name, one in self._seen.items() if one.is_dataset == is_dataset]
        self._make(f"c{next(self._numbers)}", DIDType.CONTAINER, self._some(names, 3), state)

    def grow(self) -> None:
        """Opens a collection and attaches to it, in two transactions. Some stay open for now."""
        one = self._seen[name := self._pick()]
        if one.is_dataset:
            children = [*self._new_files(), *self._some(self._files(), 1)]
        else:
            children = self._some([other for other, its in self._seen.items() if its.is_dataset], 2)
        if not one.is_open:
            self._set_open(name, True)
        for some in filter(None, (children[:1], children[1:])):
            with suppress(*REFUSALS), self._transaction(f"attach {some} to {name}") as session:
                did.attach_dids(_INNER, name, _named(some), ROOT, session=session)
        if self._rng.random() < 0.8:
            self._set_open(name, False)

    def detach(self) -> None:
        """Detaches children. Rucio allows that for a closed collection too."""
        some = self._some(self._seen[name := self._pick(lambda one: bool(one.content))].children, 2)
        with self._transaction(f"detach {some} from {name}") as session:
            did.detach_dids(_INNER, name, _named(some), session=session)

    def describe(self) -> None:
        """Sets a column or a JSON key, or deletes a key."""
        name, key, value = self._pick(), self._rng.choice([*COLUMNS, "energy", "title"]), f"v{next(self._numbers)}"
        is_deleted = key not in COLUMNS and key in self._seen[name].metadata and self._rng.random() < 0.5
        with self._transaction(f"{key} of {name} is {None if is_deleted else value}") as session:
            if is_deleted:
                did.delete_metadata(_INNER, name, key, session=session)
            else:
                did.set_metadata(_INNER, name, key, value, session=session)

    def record(self) -> None:
        """Gives open data a DOI, a record id or a document. Another DID may have had the first
        two."""
        name, few = self._pick(lambda one: one.state is not None), self._rng.randint(1, 4)
        values = {"doi": f"10.5072/ATLAS.{few}", "record_id": few, "meta": {"title": f"μ {next(self._numbers)}"}}
        self._update(name, **{key: values[key] for key in self._some(sorted(values), 3)})

    def turn(self) -> None:
        """Suspends what is PUBLIC, or makes anything else PUBLIC."""
        state = self._seen[name := self._pick(lambda one: not one.is_open or one.state == "PUBLIC")].state
        if state is None:
            self._add_state(name, "PUBLIC")
        else:
            self._update(name, state=OpenDataDIDState["SUSPENDED" if state == "PUBLIC" else "PUBLIC"])

    def turn_rule(self) -> None:
        """Ends the rule on a collection, or gives it one."""
        kind = DIDType.DATASET if self._seen[name := self._pick()].is_dataset else DIDType.CONTAINER
        with self._transaction(f"the rule on {name} begins or ends") as session:
            if not session.execute(_END_RULE, {"name": name}).rowcount:
                _add_rule(name, kind, session)

    def remove(self) -> None:
        """Erases a collection as the undertaker does. Rucio has no function that ends open data, so
        an administrator deletes their rows first."""
        if len(self._seen) < 4:
            raise _NothingFits
        kind = DIDType.DATASET if self._seen[name := self._pick()].is_dataset else DIDType.CONTAINER
        with self._transaction(f"erase {name}") as session:
            for table in ("dids_opendata_doi", "dids_opendata_meta", "dids_opendata_record", "dids_opendata", "rules"):
                session.execute(text(f"DELETE FROM {table} WHERE name = :name"), {"name": name})
            gone = {"scope": _INNER, "name": name, "did_type": kind, "purge_replicas": True}
            did.delete_dids([gone], ROOT, session=session)
        # The undertaker only detaches a DID that has parents, and erases it in its next round.
        if name in self._seen:
            with self._transaction(f"erase {name} again") as session:
                did.delete_dids([gone], ROOT, session=session)

    def lose_replicas(self) -> None:
        """Deletes a replica that others may read."""
        name, rse = self._replica()
        with self._transaction(f"{name} is lost at {rse}") as session:
            replica.delete_replicas(get_rse_id(rse, session=session), _named([name]), session=session)

    def disable(self) -> None:
        """Makes a replica unavailable for now."""
        name, rse = self._replica()
        with self._transaction(f"{name} is unavailable at {rse}") as session:
            state = ReplicaState.TEMPORARY_UNAVAILABLE
            replica.update_replica_state(get_rse_id(rse, session=session), _INNER, name, state, session=session)

    def add_replicas(self) -> None:
        """Gives files an available replica that others may read."""
        some, rse = self._some(self._files(), 3), self._rng.choice(OPEN_RSES)
        with self._transaction(f"{some} are at {rse}") as session:
            replica.add_replicas(rse_id := get_rse_id(rse, session=session), _described(some), ROOT, session=session)
            for name in some:
                replica.update_replica_state(rse_id, _INNER, name, ReplicaState.AVAILABLE, session=session)

    def lose_file(self) -> None:
        """Deletes all replicas of a file. Rucio then takes it out of its datasets, and leaves their
        sums as they were."""
        (name,) = self._some(self._files(), 1)
        rses = self._source.query("SELECT rse_id::text FROM replicas WHERE name = :name", name=name)
        with self._transaction(f"{name} is lost everywhere") as session:
            for (rse_id,) in rses:
                replica.delete_replicas(rse_id.replace("-", ""), _named([name]), session=session)
            self.lost_files.add(name)

    # ---- their parts

    @contextmanager
    def _transaction(self, what: str) -> Iterator[Session]:
        with self._source.session() as session:
            session.execute(text("DELETE FROM dataset_locks"))
            yield session
            _judge(session)
        self._seen = seen_at(self._source, SCOPE, "|".join(OPEN_RSES))
        self._tell(what, self._seen)

    def _make(self, name: str, kind: DIDType, children: Sequence[str], state: Optional[str]) -> None:
        if len(self._seen) >= COLLECTIONS_MAX:
            raise _NothingFits
        with self._transaction(f"make {name} of {children}") as session:
            did.add_did(_INNER, name, kind, ROOT, session=session)
            did.attach_dids(_INNER, name, _named(children), ROOT, session=session)
            did.set_status(_INNER, name, open=False, session=session)
            if self._has_rules and (state != "" or self._rng.random() < 0.8):
                _add_rule(name, kind, session)
        state = self._rng.choice(self._states) if state == "" else state
        if state is not None and self._has_states:
            self._add_state(name, state)

    def _add_state(self, name: str, state: str) -> None:
        with self._transaction(f"{name} is {state}") as session:
            opendata.add_opendata_did(scope=_INNER, name=name, session=session)
            opendata.update_opendata_did(scope=_INNER, name=name, state=OpenDataDIDState[state], session=session)

    def _update(self, name: str, **values: Any) -> None:
        with self._transaction(f"{name} gets {json.dumps(values, default=str)}") as session:
            opendata.update_opendata_did(scope=_INNER, name=name, session=session, **values)

    def _set_open(self, name: str, is_open: bool) -> None:
        with self._transaction(f"{'open' if is_open else 'close'} {name}") as session:
            did.set_status(_INNER, name, open=is_open, session=session)

    def _new_files(self) -> list[str]:
        names = [f"f{next(self._numbers)}" for _ in range(self._rng.randint(2, 4))]
        with self._source.session() as session:
            for rse in (PRIVATE_RSE, *self._some(OPEN_RSES, 2)):
                replica.add_replicas(get_rse_id(rse, session=session), _described(names), ROOT, session=session)
        return names

    def _files(self) -> list[str]:
        return sorted({name for one in self._seen.values() if one.is_dataset for name in one.children})

    def _replica(self) -> tuple[str, str]:
        ((name, pfn),) = self._some(sorted({its for one in self._seen.values() for its in one.replicas}), 1)
        return name, next(rse for rse in OPEN_RSES if rse in pfn)

    def _pick(self, fits: Callable[[SeenCollection], bool] = lambda _: True) -> str:
        return str(self._some([name for name, one in self._seen.items() if fits(one)], 1)[0])

    def _some(self, things: Sequence[Any], count_max: int) -> list[Any]:
        if not things:
            raise _NothingFits
        return self._rng.sample(things, self._rng.randint(1, min(count_max, len(things))))


def _add_rule(name: str, kind: DIDType, session: Session) -> None:
    """Adds a rule that locks no file, so that replicas can be lost under it."""
    how = {"rse_expression": OPEN_RSES[0], "copies": 1, "grouping": RuleGrouping.DATASET, "state": RuleState.OK}
    models.ReplicationRule(account=ROOT, scope=_INNER, name=name, did_type=kind, **how).save(session=session)


def _judge(session: Session) -> None:
    """Gives each rule the locks of its datasets, as the judge would."""
    rse_id = get_rse_id(OPEN_RSES[0], session=session)
    for rule in session.query(models.ReplicationRule).all():
        inside = did.list_child_datasets(_INNER, rule.name, session=session)
        for name in [rule.name] if rule.did_type == DIDType.DATASET else {child["name"] for child in inside}:
            held = {"rule_id": rule.id, "rse_id": rse_id, "account": ROOT, "state": LockState.OK}
            models.DatasetLock(scope=_INNER, name=name, **held).save(session=session)


def _named(names: Sequence[str]) -> list[dict[str, Any]]:
    return [{"scope": _INNER, "name": name} for name in names]


def _described(names: Sequence[str]) -> list[dict[str, Any]]:
    return [{**one, "bytes": int(one["name"][1:]), "adler32": one["name"].zfill(8)} for one in _named(names)]
