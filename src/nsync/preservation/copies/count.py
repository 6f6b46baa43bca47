"""Counts the copies of public datasets in the rows of this Rucio (R7.13). It writes nothing.

The files are read as a stream, for many datasets with one statement. Only what is in the shared
namespace is counted, at RSEs that others can read. So all members find the same numbers.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any, NamedTuple, Optional

from rucio.db.sqla.constants import ReplicaState
from sqlalchemy.orm import Session

from nsync.core.charter.charter import Instance
from nsync.core.namespace import fields, storage
from nsync.core.namespace.checks import SignedCheck
from nsync.core.namespace.keys import Did, Rse
from nsync.preservation.copies import holders_count
from nsync.preservation.copies.holders_count import Checks, CountedRse, FileGroup
from nsync.preservation.copies.results import signed_in
from nsync.rucio_bridge.completeness.due import readable_rses
from nsync.rucio_bridge.tables.in_namespace import is_shared_sql
from nsync.rucio_bridge.tables.lookup import external, look_up, names_of
from nsync.rucio_bridge.tables.rows import Rows
from nsync.rucio_bridge.tables.rse_rows import own_entry
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.copies import PublicDataset
from nsync.store.sql.queries import using_indexes

REPLICA = "replica"
_PARENT, _CHILD, _ITSELF = ("c.scope", "c.name"), ("c.child_scope", "c.child_name"), ("d.scope", "d.name")
_AVAILABLE, _BAD = ReplicaState.AVAILABLE.value, ReplicaState.BAD.value + ReplicaState.TEMPORARY_UNAVAILABLE.value
_STATE = "(SELECT CAST(o.state AS TEXT) FROM dids_opendata o WHERE o.scope = {0} AND o.name = {1})"


class _Spread(NamedTuple):
    """Holds all of a file that decides where it counts."""

    scope: str
    """Holds it as Rucio's column has it."""
    prefix: str
    """Holds the longest prefix of any grant with which its name begins."""
    replicas: Optional[str]
    """Holds the state and the RSE id of each replica, with commas."""
    archives: Optional[str]
    """Holds the same for the archives that it is in."""
    bad_at: frozenset[Rse] = frozenset()


Spreads = dict[_Spread, list[int]]
"""Holds how many files and bytes lie so."""


class Counting:
    """Counts within one snapshot, in which the map of scopes is in effect."""

    def __init__(self, session: Session, catalogue: Catalogue, me: Instance) -> None:
        self._session, self._catalogue, self._charter, self._me = session, catalogue, catalogue.charter, me
        self._may: dict[tuple[str, str, str], bool] = {}

    @cached_property
    def rses(self) -> dict[str, CountedRse]:
        """Returns the RSEs that others can read, by their ids."""
        rows = Rows(self._session, self._me.name)
        ids = [rse_id for rse_id, is_open in readable_rses(rows).items() if is_open]
        known = rows.rses(ids)
        return {
            rse.id: CountedRse(
                rse.fact, owner.organisation, not storage.is_readable_disk(own_entry(rse, ()).attributes)
            )
            for rse in (known[rse_id] for rse_id in ids)
            if (owner := self._charter.by_name(rse.fact.instance)) is not None
        }

    @cached_property
    def grants(self) -> list[tuple[str, str, str]]:
        """Returns the instance, scope and prefix of each grant of `replica` that is not revoked."""
        given = (one for home in self._charter.organisations for one in self._catalogue.branches.grants_of(home))
        return sorted(one.grant[:3] for one in given if REPLICA in one.grant.verbs and not one.revocations)

    def states(self, dids: Collection[Did]) -> dict[Did, tuple[str, bool]]:
        """Returns those of `dids` that are shared and not SUSPENDED, each with its type and
        whether it is PUBLIC both here and in the catalogue."""
        columns = f"d.scope, d.name, CAST(d.did_type AS TEXT), {_STATE.format(*_ITSELF)}, {self._shows(*_ITSELF)}"
        rows = list(look_up(self._session, columns, "dids d", _ITSELF, list(map(names_of, dids))))
        shown = {Did(external(scope), name): (kind, state) for scope, name, kind, state, is_shown in rows if is_shown}
        entries = self._catalogue.entries([did for did, (_, state) in shown.items() if state == "P"])
        return {
            did: (kind, getattr(entries.get(did), "opendata", None) == fields.PUBLIC)
            for did, (kind, _) in shown.items()
        }

    def datasets_in(self, container: Did) -> set[Did]:
        """Returns the datasets at any depth, but not those in anything that is SUSPENDED."""
        columns = f"{', '.join(_CHILD)}, CAST(c.child_type AS TEXT), {self._shows(*_CHILD)}"
        found: dict[Did, str] = {}
        level = {container}
        while level:
            rows = look_up(self._session, columns, "contents c", _PARENT, list(map(names_of, level)))
            children = {Did(external(scope), name): kind for scope, name, kind, is_shown in rows if is_shown}
            level = {did for did, kind in children.items() if kind == fields.CONTAINER and did not in found}
            found.update(children)
        return {did for did, kind in found.items() if kind == fields.DATASET}

    def count(self, types: Mapping[Did, str]) -> dict[Did, PublicDataset]:
        """Counts datasets and single files, by their types."""
        spreads: dict[Did, Spreads] = {did: defaultdict(lambda: [0, 0]) for did in types}
        with using_indexes(self._session.connection()):
            for is_file in (False, True):
                wanted = [names_of(did) for did, kind in types.items() if (kind == fields.FILE) == is_file]
                self._add(spreads, self._files(wanted, is_file))
        checks = self._checks(spreads, [did for did, kind in types.items() if kind == fields.FILE])
        return {did: self._counted(did, types[did], spreads[did], checks[did]) for did in types}

    # ---- the files

    def _shows(self, scope: str, name: str) -> str:
        return f"({is_shared_sql(self._session, scope, name)} AND coalesce({_STATE.format(scope, name)}, '') <> 'S')"

    def _files(self, wanted: Sequence[tuple[str, ...]], is_file: bool) -> Iterator[Any]:
        """Yields a row for each file of the wanted datasets, or for the wanted files."""
        joined = "string_agg" if self._session.connection().dialect.name == "postgresql" else "group_concat"
        listed = f"{joined}(CAST(p.state AS VARCHAR(1)) || replace(CAST(p.rse_id AS VARCHAR(36)), '-', ''), ',')"
        holder, file, size = (_ITSELF, _ITSELF, "d.bytes") if is_file else (_PARENT, _CHILD, "c.bytes")
        columns = f"""
            {holder[0]} AS in_scope, {holder[1]} AS in_name, {file[0]}, {file[1]}, {size}, {self._shows(*file)},
            (SELECT {listed} FROM replicas p WHERE p.scope = {file[0]} AND p.name = {file[1]} AND p.bytes = {size}),
            (SELECT {listed} FROM archive_contents a JOIN replicas p ON p.scope = a.scope AND p.name = a.name
             WHERE a.child_scope = {file[0]} AND a.child_name = {file[1]} AND {self._shows("a.scope", "a.name")})
            """
        on = _ITSELF if is_file else (*_PARENT, *_CHILD)[: len(wanted[0]) if wanted else 0]
        return look_up(self._session, columns, "dids d" if is_file else "contents c", on, wanted, many=True)

    def _add(self, spreads: Mapping[Did, Spreads], rows: Iterable[Any]) -> None:
        by_names = {names_of(did): its for did, its in spreads.items()}
        has_prefixes = any(prefix for _, _, prefix in self.grants)
        for in_scope, in_name, scope, name, size, is_shown, replicas, archives in rows:
            if is_shown:
                prefix = self._prefix(name) if has_prefixes else ""
                sums = by_names[in_scope, in_name][_Spread(scope, prefix, replicas, archives)]
                sums[0] += 1
                sums[1] += size or 0

    def _prefix(self, name: str) -> str:
        return max((prefix for _, _, prefix in self.grants if name.startswith(prefix)), key=len, default="")

    # ---- what was found of them

    def _checks(self, spreads: Mapping[Did, Spreads], files: Collection[Did]) -> dict[Did, dict[Rse, SignedCheck]]:
        """Returns the results of the RSEs that have a replica, right or bad. For a single file,
        this is the newest of its own result and those of its datasets."""
        checked_as = {did: [did] for did in spreads}
        columns, wanted = ", ".join((*_PARENT, *_CHILD)), list(map(names_of, files))
        for scope, name, *file in look_up(self._session, columns, "contents c", _CHILD, wanted):
            checked_as[Did(external(file[0]), file[1])].append(Did(external(scope), name))
        asked = {
            (did, one.rse, holder)
            for did, its in spreads.items()
            for key in its
            for one in self._at(key.replicas, _AVAILABLE + _BAD)
            for holder in checked_as[did]
        }
        results = signed_in(self._catalogue, {(rse, holder) for _, rse, holder in asked})
        signed = ((results[rse, holder], did, rse) for did, rse, holder in asked if (rse, holder) in results)
        found: dict[Did, dict[Rse, SignedCheck]] = {did: {} for did in spreads}
        for result, did, rse in sorted(signed, key=lambda one: (one[0].checked_ms, one[0])):
            found[did][rse] = result
        return found

    def _counted(self, did: Did, kind: str, spreads: Spreads, checks: Checks) -> PublicDataset:
        self._set_bad_apart(did, kind, spreads, holders_count.bad_at(checks))
        distrusted = holders_count.distrusted(checks)
        groups = [self._group(key, sums, distrusted) for key, sums in spreads.items() if sums[0]]
        found, home = holders_count.holdings(groups, checks), self._charter.home(did.scope)
        return PublicDataset(
            did,
            kind,
            home.name if home is not None else "",
            files=sum(group.files for group in groups),
            bytes=sum(group.bytes for group in groups),
            copies=sum(one.is_whole for one in found),
            holdings=found,
            reports=holders_count.reports(checks, self._me.name),
        )

    def _set_bad_apart(self, did: Did, kind: str, spreads: Spreads, bad: Mapping[Did, set[Rse]]) -> None:
        """Moves each bad file that is still in the dataset to a spread of its own."""
        is_file = kind == fields.FILE
        wanted = [
            names_of(did) if is_file else (*names_of(did), *names_of(one)) for one in bad if not is_file or one == did
        ]
        for _, _, scope, name, size, is_shown, replicas, archives in list(
            self._files(wanted, is_file) if wanted else ()
        ):
            key = _Spread(scope, self._prefix(name), replicas, archives)
            for sign, one in ((-1, key), (1, key._replace(bad_at=frozenset(bad[Did(external(scope), name)])))):
                spreads[one][0] += sign * is_shown
                spreads[one][1] += sign * is_shown * (size or 0)

    def _group(self, key: _Spread, sums: Sequence[int], distrusted: Collection[Rse]) -> FileGroup:
        available = self._at(key.replicas, _AVAILABLE) | self._at(key.archives, _AVAILABLE)
        right = {one for one in available if one.rse not in key.bad_at and one.rse not in distrusted}
        ungranted = {one for one in right if not self._may_state(one.rse.instance, external(key.scope), key.prefix)}
        counted = right - {one for one in ungranted if one.rse.instance != self._me.name}
        known = available | self._at(key.replicas, _BAD)
        return FileGroup(sums[0], sums[1], frozenset(counted), frozenset(ungranted), frozenset(known))

    def _at(self, listed: Optional[str], states: str) -> set[CountedRse]:
        """Returns the RSEs of the listed replicas in these states, by Rucio's letters."""
        ids = (one[1:] for one in (listed or "").split(",") if one[:1] in states)
        return {self.rses[rse_id] for rse_id in ids if rse_id in self.rses}

    def _may_state(self, name: str, scope: str, prefix: str) -> bool:
        if (asked := (name, scope, prefix)) not in self._may:
            instance = self._charter.by_name(name)
            self._may[asked] = (
                instance is not None
                and not instance.is_closed
                and self._catalogue.rulings.may(instance, scope, prefix, REPLICA).effective
            )
        return self._may[asked]


def count(session: Session, catalogue: Catalogue, me: Instance, did: Did) -> list[PublicDataset]:
    """Counts a shared DID now: a file, a dataset, or each dataset of a container."""
    counting = Counting(session, catalogue, me)
    types = {one: kind for one, (kind, _) in counting.states([did]).items()}
    if types.get(did) == fields.CONTAINER:
        types = dict.fromkeys(counting.datasets_in(did), fields.DATASET)
    return sorted(counting.count(types).values())
