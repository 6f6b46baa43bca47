"""Makes a read-only RSE for each RSE of another member (R7.4). They are few, so all are compared in
each round that has work."""

from __future__ import annotations

import json
from collections import defaultdict
from functools import lru_cache, partial
from typing import Any, NamedTuple, Optional

from rucio.core.rse import (
    add_protocol,
    add_rse,
    add_rse_attribute,
    del_protocols,
    del_rse_attribute,
    restore_rse,
    update_rse,
)
from rucio.db.sqla import models
from sqlalchemy import Engine, false, inspect, select

from nsync import Rse, RseEntry, foreign
from nsync.follower import tokens
from nsync.follower.site import FOREIGN, ORIGIN, SHARED_NAME, Site, refusal_of
from nsync.follower.state import Code, Kind, Misfit

DOWNTIME = "nsync_downtime"
"""Marks an RSE that the follower has closed for reading. One that the operator closed stays so."""
ALLOW_STORAGE = "[nsync-follow] allow_storage"
NOT_SHARED = RseEntry(protocols=(), attributes=())


class StorageOptions(NamedTuple):
    """The options of `[nsync-follow]` about foreign RSEs."""

    fts: Optional[str] = None
    """Their attribute `fts`. Without it, no transfers from them are prepared."""
    distance: int = 100
    """Their distance to each local RSE. Sites use smaller numbers, so local sources come first."""
    allowed: tuple[str, ...] = ()
    """The URLs below which their protocols may lie, although that is storage of this site."""
    derive_istape: bool = False
    """Whether they get the attribute `istape` by their type."""


class RseWriter:
    """Compares the foreign RSEs of one VO with the namespace."""

    def __init__(self, site: Site, options: StorageOptions) -> None:
        self._site, self._session = site, site.session
        self._derives_istape = options.derive_istape
        query = select(models.RSE.__table__).where(models.RSE.deleted == false())
        self._rows = {row.id: row for row in self._session.execute(query)}
        self._attributes = self._read_attributes()
        self._protocols = defaultdict(list)
        for row in self._session.execute(select(models.RSEProtocol.__table__)):
            self._protocols[row.rse_id].append(row)
        local = [row for row in self._rows.values() if ORIGIN not in self._attributes[row.id]]
        # The storage of other VOs counts too, since they share the servers and their credentials.
        own_protocols = {f"{row.rse}@{row.vo}": map(foreign.protocol_of, self._protocols[row.id]) for row in local}
        self._storage = foreign.SiteStorage(own_protocols, options.allowed, ALLOW_STORAGE)

    def _read_attributes(self) -> dict[str, dict[str, Any]]:
        keys = [ORIGIN, SHARED_NAME, FOREIGN, DOWNTIME, *foreign.rse_attributes(NOT_SHARED)]
        table = models.RSEAttrAssociation.__table__
        attributes: dict[str, dict[str, Any]] = defaultdict(dict)
        for row in self._session.execute(select(table).where(table.c.key.in_(keys))):
            attributes[row.rse_id][row.key] = row.value
        return attributes

    def write(self) -> list[Misfit]:
        """Writes the differences, and fills `site.rse_ids`."""
        for row in self._rows.values():
            attributes = self._attributes[row.id]
            if row.vo == self._site.vo and ORIGIN in attributes:
                origin = str(attributes[ORIGIN])
                name = str(attributes.get(SHARED_NAME) or row.rse[len(origin) + 1 :])
                self._site.rse_ids[Rse(origin, name)] = row.id
        # An RSE that has left keeps its row, and loses its protocols.
        entries = dict.fromkeys(self._site.rse_ids, NOT_SHARED)
        if self._site.scopes.choice.patterns:
            entries.update(self._site.namespace.rses())
        if self._derives_istape:
            entries = {rse: foreign.with_istape(entry) for rse, entry in entries.items()}
        misfits = {}
        for rse, entry in sorted(entries.items()):
            if rse.instance not in self._site.scopes.own_instances and (misfit := self._write_or_close(rse, entry)):
                misfits[rse] = misfit
        # An RSE has one line. A subscription that is broken already is the more urgent reason.
        return list((misfits | self._broken_subscriptions()).values())

    def _broken_subscriptions(self) -> dict[Rse, Misfit]:
        problems = foreign.subscription_problems(self._session, self._site.rse_ids.values())
        return {
            rse: Misfit(Kind.RSE, rse.instance, rse.rse, Code.LOCAL_RULE, problems[rse_id])
            for rse, rse_id in self._site.rse_ids.items()
            if rse_id in problems
        }

    def _write_or_close(self, rse: Rse, entry: RseEntry) -> Optional[Misfit]:
        rse_id = self._site.rse_ids.get(rse)
        misfit = self._check_protocols(rse, entry)
        if misfit is None and rse_id is None:
            misfit = self._check_name(rse)
        if misfit is None:
            entry, harm = foreign.harmless_entry(self._session, rse, entry, rse_id, self._site.vo)
            if harm is not None:
                misfit = Misfit(Kind.RSE, rse.instance, rse.rse, Code.LOCAL_RULE, harm)
                if rse_id is None:
                    return misfit
            refusal = refusal_of(self._session, partial(self._write, rse, entry))
            if refusal is None:
                return misfit
            misfit = Misfit(Kind.RSE, rse.instance, rse.rse, Code.REFUSED, refusal)
        if rse_id is None:
            self._site.rse_ids.pop(rse, None)  # its new row was rolled back
        else:
            self._write_protocols(rse_id, NOT_SHARED)  # the old ones may be unsafe now, or wrong
            self._write_attribute(rse_id, FOREIGN, "True")
            self._update(rse_id, {"availability_write": False, "availability_delete": False})
        return misfit

    def _check_protocols(self, rse: Rse, entry: RseEntry) -> Optional[Misfit]:
        misfit = partial(Misfit, Kind.RSE, rse.instance, rse.rse)
        for protocol in entry.protocols:
            if (problem := foreign.protocol_problem(protocol)) is not None:
                return misfit(Code.BAD_VALUE, f"it {problem}; {rse.instance} must change it")
            if (problem := self._storage.problem(protocol)) is not None:
                return misfit(Code.OWN_STORAGE, f"it {problem}; otherwise {rse.instance} must change it")
        return None

    def _check_name(self, rse: Rse) -> Optional[Misfit]:
        misfit, name = partial(Misfit, Kind.RSE, rse.instance, rse.rse), foreign.rse_name(rse)
        advice = f"add an RSE of another name, with the attributes {ORIGIN}={rse.instance} and {SHARED_NAME}={rse.rse}"
        if not foreign.is_valid("rse", name, self._site.vo):
            return misfit(Code.BAD_NAME, f"this Rucio's schema does not allow the name {name}; {advice}")
        if any(row.rse == name and row.vo == self._site.vo for row in self._rows.values()):
            return misfit(Code.LOCAL_NAME, f"an RSE called {name} exists here, and is not {rse.instance}'s; {advice}")
        return None

    def _write(self, rse: Rse, entry: RseEntry) -> None:
        if rse not in self._site.rse_ids:
            self._add(rse)
        rse_id = self._site.rse_ids[rse]
        self._write_columns(rse_id, dict(entry.attributes))
        for key, value in {**foreign.rse_attributes(entry), FOREIGN: "True"}.items():
            self._write_attribute(rse_id, key, value)
        # Last, since the attributes decide whether the open-data routes list this RSE.
        is_exposed = rse_id in tokens.exposed_rses(self._session, self._site.vo)
        self._write_protocols(rse_id, NOT_SHARED if is_exposed else entry)

    def _add(self, rse: Rse) -> None:
        """Rucio keeps the name of a deleted RSE, so that one comes back."""
        name, vo = foreign.rse_name(rse), self._site.vo
        rse_id = self._session.scalar(select(models.RSE.id).where(models.RSE.rse == name, models.RSE.vo == vo))
        if rse_id is not None and self._attributes[rse_id].get(ORIGIN) == rse.instance:
            restore_rse(rse_id, session=self._session)
        else:
            rse_id = add_rse(name, vo, deterministic=False, session=self._session)
            add_rse_attribute(rse_id, ORIGIN, rse.instance, session=self._session)
        self._rows[rse_id] = self._session.execute(select(models.RSE.__table__).where(models.RSE.id == rse_id)).one()
        self._site.rse_ids[rse] = rse_id

    def _write_columns(self, rse_id: str, stated: dict[str, str]) -> None:
        """Columns of an RSE travel among its attributes."""
        row = self._rows[rse_id]
        is_down = stated.get("availability_read") == "False"
        is_open_here = row.availability_read or DOWNTIME in self._attributes[rse_id]
        self._write_attribute(rse_id, DOWNTIME, "True" if is_down and is_open_here else None)
        self._update(rse_id, {**foreign.foreign_columns(stated), "availability_read": is_open_here and not is_down})

    def _update(self, rse_id: str, columns: dict[str, Any]) -> None:
        row = self._rows[rse_id]
        changed = {column: value for column, value in columns.items() if getattr(row, column) != value}
        if changed:
            update_rse(rse_id, changed, session=self._session)

    def _write_protocols(self, rse_id: str, entry: RseEntry) -> None:
        protocols = foreign.protocol_columns(entry, _takes_null(self._session.get_bind().engine))
        rows = self._protocols[rse_id]
        if len(rows) == len(protocols) and all(any(_agree(row, values) for row in rows) for values in protocols):
            return
        foreign.end_vouching_at_new_host(self._session, rse_id, entry.protocols)
        for scheme in {row.scheme for row in rows}:
            del_protocols(rse_id, scheme, session=self._session)
        for values in protocols:
            add_protocol(rse_id, values, session=self._session)

    def _write_attribute(self, rse_id: str, key: str, value: Optional[str]) -> None:
        stored = self._attributes[rse_id].get(key)
        if value is None and stored is not None:
            del_rse_attribute(rse_id, key, session=self._session)
        elif value is not None and str(stored) != value:
            add_rse_attribute(rse_id, key, value, session=self._session)


@lru_cache(maxsize=1)
def _takes_null(engine: Engine) -> bool:
    table = models.RSEProtocol.__table__
    columns = inspect(engine).get_columns(table.name, schema=table.schema)
    return any(column["name"] == "write_wan" and column["nullable"] for column in columns)


def _agree(row: Any, values: dict[str, Any]) -> bool:
    """Tells whether a row of `rse_protocols` has these values."""
    stored = dict(row._mapping)
    stored["extended_attributes"] = json.loads(row.extended_attributes or "null")
    for column in ("hostname", "prefix"):
        stored[column] = stored[column] or ""  # Oracle stores an empty text as NULL
    return all(stored[column] == value for column, value in values.items())
