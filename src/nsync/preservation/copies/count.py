"""Counts the copies of public datasets in the rows of this Rucio (R7.13). It writes nothing.

The files are read as a stream, for many datasets with one statement. Only what is in the shared
namespace is counted, at RSEs that others can read. So all members find the same numbers.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any, NamedTuple, Optional

from rucio.db.sqla.constants import ReplicaState
from sqlalchemy.orm import Session

from nsync.core.catalogue.readings import SlotReader
from nsync.core.charter.charter import Instance
from nsync.core.namespace import checks, fields, storage
from nsync.core.namespace.checks import SignedCheck
from nsync.core.namespace.keys import Did, Rse
from nsync.preservation.copies.tables import DISK, MIXED, TAPE, DamageReport, Holding, PublicDataset, RseHolding
from nsync.rucio_bridge.completeness.due import readable_rses
from nsync.rucio_bridge.tables.in_namespace import is_shared_sql
from nsync.rucio_bridge.tables.lookup import external, look_up, names_of
from nsync.rucio_bridge.tables.rows import Rows
from nsync.rucio_bridge.tables.rse_rows import own_entry
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.sql.queries import using_indexes
from nsync.store.transaction import Transaction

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
        in_force = [recorded.grant for recorded in given if not recorded.revocations]
        return sorted((grant.to, grant.scope, grant.prefix) for grant in in_force if REPLICA in grant.verbs)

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
        self._set_bad_apart(did, kind, spreads, bad_at(checks))
        distrusted = distrusted_copies(checks)
        groups = [self._group(key, sums, distrusted) for key, sums in spreads.items() if sums[0]]
        found, home = holdings(groups, checks), self._charter.home(did.scope)
        return PublicDataset(
            did,
            kind,
            home.name if home is not None else "",
            files=sum(group.files for group in groups),
            bytes=sum(group.bytes for group in groups),
            copies=sum(one.is_whole for one in found),
            holdings=found,
            reports=reports(checks, self._me.name),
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


# ---- Decides who holds a dataset, from where its files are and what their owners have found
# (R7.13).
#
# It does no I/O. Files that lie at the same RSEs are one `FileGroup`, so a dataset has a few groups
# however large it is.


class CountedRse(NamedTuple):
    """Describes an RSE that others can read."""

    rse: Rse
    organisation: str
    is_tape: bool


class FileGroup(NamedTuple):
    """Describes files that are available at the same RSEs."""

    files: int
    bytes: int
    counted: frozenset[CountedRse]
    ungranted: frozenset[CountedRse]
    """Holds the RSEs whose instance may not state these replicas. Only own RSEs are in both."""
    known: frozenset[CountedRse]
    """Holds all these, and the RSEs where the files are bad."""


Checks = Mapping[Rse, SignedCheck]


def holdings(groups: Sequence[FileGroup], checks: Checks) -> tuple[Holding, ...]:
    """Returns what each organisation has, the one with the most files first."""
    by_organisation: dict[str, list[CountedRse]] = {}
    for one in sorted({one for group in groups for one in group.known}):
        by_organisation.setdefault(one.organisation, []).append(one)
    found = (_holding(name, rses, groups, checks) for name, rses in by_organisation.items())
    return tuple(sorted(found, key=lambda one: (-one.files, one.organisation)))


def bad_at(checks: Checks) -> dict[Did, set[Rse]]:
    """Returns the files that Rucio has as available, and that their owners or others have found
    bad."""
    found: dict[Did, set[Rse]] = {}
    for rse, check in checks.items():
        for one in check.bad:
            if not one.declared:
                found.setdefault(Did(one.scope, one.name), set()).add(rse)
    for rse, report in _unanswered(checks):
        found.setdefault(Did(report.scope, report.name), set()).add(rse)
    return found


def distrusted_copies(checks: Checks) -> set[Rse]:
    """Returns the RSEs with more such files than their results name. No file counts there."""
    return {rse for rse, check in checks.items() if check.undeclared > sum(not one.declared for one in check.bad)}


def reports(checks: Checks, me: str) -> tuple[DamageReport, ...]:
    """Returns what others have found at the RSEs of `me` since it has checked them itself."""
    return tuple(sorted({report for rse, report in _unanswered(checks) if rse.instance == me}))


def _unanswered(checks: Checks) -> Iterator[tuple[Rse, DamageReport]]:
    """Yields what one instance has found bad at the RSE of another, which has not checked since."""
    for by, check in checks.items():
        for one, rse in ((bad, Rse(*other)) for bad in check.bad for other in bad.also_bad):
            if rse.instance != by.instance and (rse not in checks or checks[rse].checked_ms < check.checked_ms):
                yield rse, DamageReport(by.instance, check.checked_ms, rse.rse, one.scope, one.name)


def _holding(name: str, rses: Sequence[CountedRse], groups: Sequence[FileGroup], checks: Checks) -> Holding:
    def files_at(which: Callable[[CountedRse], bool]) -> int:
        return _held(groups, set(filter(which, rses)))[0]

    at = {
        one: RseHolding(
            one.rse.instance,
            one.rse.rse,
            one.is_tape,
            *_held(groups, {one}),
            sum(group.files for group in groups if one in group.ungranted),
            checks.get(one.rse),
        )
        for one in rses
    }
    files, size = _held(groups, rses)
    on_disk, on_tape = files_at(lambda one: not one.is_tape), files_at(lambda one: one.is_tape)
    medium = DISK if on_disk == files else TAPE if on_tape == files else MIXED
    is_whole = files == sum(group.files for group in groups)
    return Holding(name, files, size, is_whole, medium, _checked_ms(groups, at, files), tuple(at.values()))


def _checked_ms(groups: Sequence[FileGroup], at: Mapping[CountedRse, RseHolding], files: int) -> Optional[int]:
    """Returns the latest time since which all these files were checked. A check of fewer files than
    its RSE has now is older than some of them."""
    times = {one: its.check.checked_ms for one, its in at.items() if its.check and its.check.files >= its.files}
    for since_ms in sorted(times.values(), reverse=True):
        if _held(groups, {one for one, ms in times.items() if ms >= since_ms})[0] == files:
            return since_ms
    return None


def _held(groups: Sequence[FileGroup], rses: Collection[CountedRse]) -> tuple[int, int]:
    """Returns the files and bytes that count at any of these RSEs."""
    held = [group for group in groups if not group.counted.isdisjoint(rses)]
    return sum(group.files for group in held), sum(group.bytes for group in held)


# ---- Reads the signed results of checks from the logs (R7.12).


def signed_checks(tx: Transaction, pairs: Collection[tuple[Rse, Did]]) -> dict[tuple[Rse, Did], SignedCheck]:
    """Returns the result in effect for each of these RSEs and datasets that has one."""
    return signed_in(tx.catalogue, pairs)


def signed_in(catalogue: Catalogue, pairs: Collection[tuple[Rse, Did]]) -> dict[tuple[Rse, Did], SignedCheck]:
    """Does the same with a catalogue."""
    wanted = {checks.result_key(*pair): pair for pair in pairs}
    reader, slots, found = SlotReader(catalogue.rulings), catalogue.slots(wanted) if wanted else {}, {}
    for key, (rse, did) in wanted.items():
        slot = reader.value(key, slots.get(key, ()))
        result = None if slot is None else checks.result_in(slot.value)
        if result is not None and (result.scope, result.name) == did.names:
            found[rse, did] = result
    return found
