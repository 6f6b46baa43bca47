"""Counts the copies of public datasets in the rows of this Rucio (R7.13). It writes nothing.

The files are read as a stream, for many datasets with one statement. Only what is in the shared
namespace is counted, at RSEs that others can read. So all members find the same numbers.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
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
from nsync.rucio_bridge.tables.lookup import Names, external, look_up, names_of
from nsync.rucio_bridge.tables.rows import Rows
from nsync.rucio_bridge.tables.rse_rows import own_entry
from nsync.rucio_bridge.tables.visibility import Audience, Located, Visibility
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.sql.queries import using_indexes
from nsync.store.transaction import Transaction

REPLICA = "replica"
_PARENT, _CHILD, _ITSELF = ("c.scope", "c.name"), ("c.child_scope", "c.child_name"), ("d.scope", "d.name")
_AVAILABLE, _BAD = ReplicaState.AVAILABLE.value, ReplicaState.BAD.value + ReplicaState.TEMPORARY_UNAVAILABLE.value


class _Spread(NamedTuple):
    """All of a file that decides where it counts."""

    scope: str
    """The scope as Rucio's column has it."""
    prefix: str
    """The longest prefix of any grant with which its name begins."""
    replicas: Optional[str]
    """The state and the RSE id of each replica, with commas."""
    archives: Optional[str]
    """The same for the archives that it is in."""
    bad_at: frozenset[Rse] = frozenset()


@dataclass
class _Sum:
    """The files that have one spread."""

    files: int = 0
    bytes: int = 0


Spreads = dict[_Spread, _Sum]


class Counting:
    """Counts within one snapshot, in which the map of scopes is in effect."""

    def __init__(self, session: Session, catalogue: Catalogue, me: Instance) -> None:
        self._session = session
        self._catalogue = catalogue
        self._charter = catalogue.charter
        self._me = me
        self.visibility = Visibility(session, Audience.PRESERVATION)
        self._may: dict[tuple[str, str, str], bool] = {}

    @cached_property
    def rses(self) -> dict[str, CountedRse]:
        """Returns the RSEs that others can read, by their ids."""
        rows = Rows(self._session, self._me.name)
        ids = [rse_id for rse_id, is_open in readable_rses(rows).items() if is_open]
        known = rows.rses(ids)
        counted = {}
        for rse_id in ids:
            rse = known[rse_id]
            owner = self._charter.by_name(rse.fact.instance)
            if owner is not None:
                is_disk = storage.is_readable_disk(own_entry(rse, ()).attributes)
                counted[rse.id] = CountedRse(rse.fact, owner.organisation, is_tape=not is_disk)
        return counted

    @cached_property
    def grants(self) -> list[tuple[str, str, str]]:
        """Returns the instance, scope and prefix of each grant of `replica` that is not revoked."""
        found = []
        for home in self._charter.organisations:
            for recorded in self._catalogue.branches.grants_of(home):
                grant = recorded.grant
                if REPLICA in grant.verbs and not recorded.revocations:
                    found.append((grant.to, grant.scope, grant.prefix))
        return sorted(found)

    def countable(self, dids: Collection[Did]) -> dict[Did, Located]:
        """Returns those of `dids` that are shared and not SUSPENDED, each with its own state."""
        shared = self.visibility.state(self._catalogue, dids)
        return {did: located for did, located in shared.items() if located.state != fields.SUSPENDED}

    def count(self, types: Mapping[Did, str]) -> dict[Did, PublicDataset]:
        """Counts datasets and single files, by their types."""
        spreads: dict[Did, Spreads] = {did: defaultdict(_Sum) for did in types}
        files = [did for did, kind in types.items() if kind == fields.FILE]
        datasets = [did for did, kind in types.items() if kind != fields.FILE]
        with using_indexes(self._session.connection()):
            self._add(spreads, self._files(_PARENT, [names_of(did) for did in datasets]))
            self._add(spreads, self._files(_ITSELF, [names_of(did) for did in files]))
        checks = self._checks(spreads, files)
        return {did: self._counted(did, types[did], spreads[did], checks[did]) for did in types}

    # ---- the files

    def _files(self, on: Names, wanted: Sequence[Names]) -> Iterator[Any]:
        """Yields a row for each file whose columns `on` have wanted values. These are the key of a
        single file, of a dataset, or of an attachment."""
        joined = "string_agg" if self._session.connection().dialect.name == "postgresql" else "group_concat"
        listed = f"{joined}(CAST(p.state AS VARCHAR(1)) || replace(CAST(p.rse_id AS VARCHAR(36)), '-', ''), ',')"
        if on == _ITSELF:
            table, holder, file, size = "dids d", _ITSELF, _ITSELF, "d.bytes"
        else:
            table, holder, file, size = "contents c", _PARENT, _CHILD, "c.bytes"
        shows = self.visibility.shows_sql
        columns = f"""
            {holder[0]} AS in_scope, {holder[1]} AS in_name, {file[0]}, {file[1]}, {size}, {shows(*file)},
            (SELECT {listed} FROM replicas p WHERE p.scope = {file[0]} AND p.name = {file[1]} AND p.bytes = {size}),
            (SELECT {listed} FROM archive_contents a JOIN replicas p ON p.scope = a.scope AND p.name = a.name
             WHERE a.child_scope = {file[0]} AND a.child_name = {file[1]} AND {shows("a.scope", "a.name")})
            """
        return look_up(self._session, columns, table, on, wanted, many=True)

    def _add(self, spreads: Mapping[Did, Spreads], rows: Iterable[Any]) -> None:
        by_names = {names_of(did): spreads[did] for did in spreads}
        has_prefixes = any(prefix for _, _, prefix in self.grants)
        for in_scope, in_name, scope, name, size, is_shown, replicas, archives in rows:
            if is_shown:
                prefix = self._prefix(name) if has_prefixes else ""
                sums = by_names[in_scope, in_name][_Spread(scope, prefix, replicas, archives)]
                sums.files += 1
                sums.bytes += size or 0

    def _prefix(self, name: str) -> str:
        return max((prefix for _, _, prefix in self.grants if name.startswith(prefix)), key=len, default="")

    # ---- what was found of them

    def _checks(self, spreads: Mapping[Did, Spreads], files: Collection[Did]) -> dict[Did, dict[Rse, SignedCheck]]:
        """Returns the results of the RSEs that have a replica, right or bad. For a single file,
        this is the newest of its own result and those of its datasets."""
        checked_as = self._checked_as(spreads, files)
        asked: set[tuple[Did, Rse, Did]] = set()
        for did in spreads:
            for spread in spreads[did]:
                for place in self._at(spread.replicas, _AVAILABLE + _BAD):
                    asked.update((did, place.rse, holder) for holder in checked_as[did])
        results = signed_in(self._catalogue, {(rse, holder) for _, rse, holder in asked})
        newest: dict[Did, dict[Rse, SignedCheck]] = {did: {} for did in spreads}
        for did, rse, holder in asked:
            if (result := results.get((rse, holder))) is not None:
                so_far = newest[did].get(rse, result)
                newest[did][rse] = max(so_far, result, key=lambda check: (check.checked_ms, check))
        return newest

    def _checked_as(self, dids: Iterable[Did], files: Collection[Did]) -> dict[Did, list[Did]]:
        """Returns the names under which each DID may have been checked: its own, and for `files`
        also those of their datasets."""
        checked_as = {did: [did] for did in dids}
        columns = ", ".join((*_PARENT, *_CHILD))
        attachments = look_up(self._session, columns, "contents c", _CHILD, [names_of(did) for did in files])
        for scope, name, file_scope, file_name in attachments:
            checked_as[Did(external(file_scope), file_name)].append(Did(external(scope), name))
        return checked_as

    def _counted(self, did: Did, kind: str, spreads: Spreads, checks: Checks) -> PublicDataset:
        self._set_bad_apart(did, kind, spreads, bad_at(checks))
        distrusted = distrusted_copies(checks)
        groups = [self._group(spread, sums, distrusted) for spread, sums in spreads.items() if sums.files]
        found = holdings(groups, checks)
        home = self._charter.home(did.scope)
        return PublicDataset(
            did,
            kind,
            home.name if home is not None else "",
            files=sum(group.files for group in groups),
            bytes=sum(group.bytes for group in groups),
            copies=len([holding for holding in found if holding.is_whole]),
            holdings=found,
            reports=reports(checks, self._me.name),
        )

    def _set_bad_apart(self, did: Did, kind: str, spreads: Spreads, bad: Mapping[Did, set[Rse]]) -> None:
        """Moves each bad file that is still in the dataset to a spread of its own."""
        if kind == fields.FILE:
            rows = self._files(_ITSELF, [names_of(did)] if did in bad else [])
        else:
            rows = self._files((*_PARENT, *_CHILD), [(*names_of(did), *names_of(file)) for file in bad])
        for _, _, scope, name, size, is_shown, replicas, archives in list(rows):
            if not is_shown:
                continue
            spread = _Spread(scope, self._prefix(name), replicas, archives)
            spreads[spread].files -= 1
            spreads[spread].bytes -= size or 0
            bad_spread = spread._replace(bad_at=frozenset(bad[Did(external(scope), name)]))
            spreads[bad_spread].files += 1
            spreads[bad_spread].bytes += size or 0

    def _group(self, spread: _Spread, sums: _Sum, distrusted: Collection[Rse]) -> FileGroup:
        available = self._at(spread.replicas, _AVAILABLE) | self._at(spread.archives, _AVAILABLE)
        right = {place for place in available if place.rse not in spread.bad_at and place.rse not in distrusted}
        ungranted = {
            place for place in right if not self._may_state(place.rse.instance, external(spread.scope), spread.prefix)
        }
        counted = right - {place for place in ungranted if place.rse.instance != self._me.name}
        known = available | self._at(spread.replicas, _BAD)
        return FileGroup(sums.files, sums.bytes, frozenset(counted), frozenset(ungranted), frozenset(known))

    def _at(self, listed: Optional[str], states: str) -> set[CountedRse]:
        """Returns the RSEs of the listed replicas in these states, by Rucio's letters."""
        ids = (replica[1:] for replica in (listed or "").split(",") if replica[:1] in states)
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
    located = counting.countable([did]).get(did)
    if located is None:
        return []
    types = {did: located.did_type}
    if located.did_type == fields.CONTAINER:
        types = dict.fromkeys(counting.visibility.below(did), fields.DATASET)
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
    """The RSEs whose instance may not state these replicas. Only own RSEs are in both."""
    known: frozenset[CountedRse]
    """All these, and the RSEs where the files are bad."""


Checks = Mapping[Rse, SignedCheck]


def holdings(groups: Sequence[FileGroup], checks: Checks) -> tuple[Holding, ...]:
    """Returns what each organisation has, the one with the most files first."""
    by_organisation: dict[str, list[CountedRse]] = {}
    for place in sorted({place for group in groups for place in group.known}):
        by_organisation.setdefault(place.organisation, []).append(place)
    found = (_holding(name, rses, groups, checks) for name, rses in by_organisation.items())
    return tuple(sorted(found, key=lambda holding: (-holding.files, holding.organisation)))


def bad_at(checks: Checks) -> dict[Did, set[Rse]]:
    """Returns the files that Rucio has as available, and that their owners or others have found
    bad."""
    found: dict[Did, set[Rse]] = {}
    for rse, check in checks.items():
        for file in check.bad:
            if not file.declared:
                found.setdefault(Did(file.scope, file.name), set()).add(rse)
    for rse, report in _unanswered(checks):
        found.setdefault(Did(report.scope, report.name), set()).add(rse)
    return found


def distrusted_copies(checks: Checks) -> set[Rse]:
    """Returns the RSEs with more such files than their results name. No file counts there."""
    distrusted = set()
    for rse, check in checks.items():
        named = [file for file in check.bad if not file.declared]
        if check.undeclared > len(named):
            distrusted.add(rse)
    return distrusted


def reports(checks: Checks, me: str) -> tuple[DamageReport, ...]:
    """Returns what others have found at the RSEs of `me` since it has checked them itself."""
    return tuple(sorted({report for rse, report in _unanswered(checks) if rse.instance == me}))


def _unanswered(checks: Checks) -> Iterator[tuple[Rse, DamageReport]]:
    """Yields what one instance has found bad at the RSE of another, which has not checked since."""
    for reporter, check in checks.items():
        for file in check.bad:
            for other in file.also_bad:
                rse = Rse(*other)
                is_answered = rse in checks and checks[rse].checked_ms >= check.checked_ms
                if rse.instance != reporter.instance and not is_answered:
                    yield rse, DamageReport(reporter.instance, check.checked_ms, rse.rse, file.scope, file.name)


def _holding(name: str, rses: Sequence[CountedRse], groups: Sequence[FileGroup], checks: Checks) -> Holding:
    by_rse = {
        place: RseHolding(
            place.rse.instance,
            place.rse.rse,
            place.is_tape,
            *_held(groups, {place}),
            sum(group.files for group in groups if place in group.ungranted),
            checks.get(place.rse),
        )
        for place in rses
    }
    files, size = _held(groups, rses)
    on_disk, _ = _held(groups, {place for place in rses if not place.is_tape})
    on_tape, _ = _held(groups, {place for place in rses if place.is_tape})
    if on_disk == files:
        medium = DISK
    elif on_tape == files:
        medium = TAPE
    else:
        medium = MIXED
    is_whole = files == sum(group.files for group in groups)
    return Holding(name, files, size, is_whole, medium, _checked_ms(groups, by_rse, files), tuple(by_rse.values()))


def _checked_ms(groups: Sequence[FileGroup], by_rse: Mapping[CountedRse, RseHolding], files: int) -> Optional[int]:
    """Returns the latest time since which all these files were checked. A check of fewer files than
    its RSE has now is older than some of them."""
    times = {
        place: holding.check.checked_ms
        for place, holding in by_rse.items()
        if holding.check and holding.check.files >= holding.files
    }
    for since_ms in sorted(times.values(), reverse=True):
        checked_files, _ = _held(groups, {place for place in times if times[place] >= since_ms})
        if checked_files == files:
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
    reader = SlotReader(catalogue.rulings)
    slots = catalogue.slots(wanted) if wanted else {}
    found = {}
    for key, (rse, did) in wanted.items():
        slot = reader.value(key, slots.get(key, ()))
        result = None if slot is None else checks.result_in(slot.value)
        if result is not None and (result.scope, result.name) == did.names:
            found[rse, did] = result
    return found
