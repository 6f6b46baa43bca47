"""Counts the copies of public datasets in the rows of this Rucio (R7.13). It writes nothing.

It adds up the sums of ranges. Only what is in the shared namespace is counted, at RSEs that others
can read. So all members find the same numbers.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple, Optional

from nsync.core.catalogue.readings import SlotReader
from nsync.core.namespace import checks, fields
from nsync.core.namespace.checks import SignedCheck
from nsync.core.namespace.keys import Attachment, Did, Rse
from nsync.preservation.copies import tables
from nsync.preservation.copies.definition import CopyDefinition, CountedRse, Words
from nsync.preservation.copies.reasons import FOUND_BAD, rank
from nsync.preservation.copies.tables import DISK, MIXED, TAPE, DamageReport, Holding, PublicDataset, RseHolding
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.visibility import Audience, Located
from nsync.rucio_bridge.completeness import current_sums
from nsync.rucio_bridge.sums import SHOWN, FileSum, Placement, Sums, by_placement, files_in, shared_types
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.peers.freshness import LEFT, SILENT
from nsync.store.transaction import Transaction

Spreads = dict[Placement, FileSum]


class JudgedFile(NamedTuple):
    """Says where a file counts."""

    reasons: Mapping[str, str]
    """For the id of each open RSE with an available replica why it is no copy; empty if it is."""
    datasets: Sequence[Did]


class Counting:
    """Counts within one snapshot, in which the map of scopes is in effect."""

    def __init__(self, sums: Sums) -> None:
        self._sums = sums
        self._catalogue = sums.tx.catalogue
        self._charter = sums.tx.charter
        self._me = sums.tx.me
        self.visibility = sums.tx.visibility(Audience.PRESERVATION)
        self.definition = CopyDefinition(sums.tx)

    def countable(self, dids: Collection[Did]) -> dict[Did, Located]:
        """Returns those of `dids` that are shared and not SUSPENDED, each with its own state."""
        shared = self.visibility.state(self._catalogue, dids)
        return {did: located for did, located in shared.items() if located.state != fields.SUSPENDED}

    def count(self, types: Mapping[Did, str]) -> dict[Did, PublicDataset]:
        """Counts datasets and single files, by their types."""
        datasets = self._sums.of({did: kind for did, kind in types.items() if kind != fields.FILE})
        files = self._sums.of_files(types.keys() - datasets.keys())
        spreads = {}
        for did in types:
            its_files = [files[did]] if did in files else files_in(datasets.get(did, ()))
            spreads[did] = _shown(self._sums.as_readers_see(its_files))
        datasets_of = {did: spread.datasets for did, (spread, _) in files.items()}
        checks = self._checks(spreads, datasets_of)
        # A PUBLIC file goes by its own word, since only that makes its stored count due.
        public = tables.of(self._sums.tx.connection, files) if files else {}
        words = self.definition.words(spreads, {did: datasets_of[did] for did in files if did not in public})
        return {did: self._counted(did, types[did], spreads[did], checks[did], words[did]) for did in types}

    def listing_files_of(self, datasets: Collection[Did]) -> set[Did]:
        """Returns the datasets that hold a file of these, and have another home than that file."""
        inheritance, found = self._sums.tx.inheritance, set[Did]()
        for ranges in self._sums.of(shared_types(self._sums.tx, datasets)).values():
            for spread, _ in files_in(ranges):
                found.update(other for other in spread.datasets if inheritance.crosses(other.scope, spread.scope))
        return found

    def of_files(self, files: Collection[Did]) -> dict[Did, JudgedFile]:
        """Judges the replicas of single files, also of suspended ones."""
        read = self._sums.of_files(files)
        # The files in datasets that have one spread share all that is signed about them.
        firsts: dict[Placement, Did] = {}
        like = {did: firsts.setdefault(spread, did) if spread.datasets else did for did, (spread, _) in read.items()}
        spreads = {did: dict([read[did]]) for did in set(like.values())}
        datasets_of = {did: spread.datasets for did in spreads for spread in spreads[did]}
        checks, words = self._checks(spreads, datasets_of), self.definition.words(spreads, datasets_of)
        bad = {did: bad_at(checks[did]) for did in spreads}
        usual = {}
        for did in spreads:
            spread, _ = read[did]
            reasons = self.definition.reasons(spread, did.name, words[did], distrusted_copies(checks[did]))
            usual[did] = {place: reasons.get(place, FOUND_BAD) for place in self.definition.at(spread.available_at())}
        found = {}
        for did, first in like.items():
            is_bad_at = bad[first].get(did, ())
            by_id = {place.id: FOUND_BAD if place.rse in is_bad_at else why for place, why in usual[first].items()}
            found[did] = JudgedFile(by_id, datasets_of[first])
        return found

    def _checks(
        self, spreads: Mapping[Did, Spreads], datasets_of: Mapping[Did, Sequence[Did]]
    ) -> dict[Did, dict[Rse, SignedCheck]]:
        """Returns the results of the RSEs that have a replica, right or bad. For a single file,
        this is the newest of its own result and those of its datasets."""
        asked: set[tuple[Did, Rse, Did]] = set()
        for did in spreads:
            for place in self.definition.at(
                at.rse_id for spread in spreads[did] for at in spread.replicas if not at.archive
            ):
                asked.update((did, place.rse, holder) for holder in (did, *datasets_of.get(did, ())))
        results = signed_in(self._catalogue, {(rse, holder) for _, rse, holder in asked})
        newest: dict[Did, dict[Rse, SignedCheck]] = {did: {} for did in spreads}
        for did, rse, holder in asked:
            if (result := results.get((rse, holder))) is not None:
                so_far = newest[did].get(rse, result)
                newest[did][rse] = max(so_far, result, key=lambda check: (check.checked_ms, check))
        return newest

    def _counted(self, did: Did, kind: str, spreads: Spreads, checks: Checks, words: Words) -> PublicDataset:
        distrusted, bad = distrusted_copies(checks), bad_at(checks)
        groups = []
        bad_files = self._sums.of_files(bad)
        links = [Attachment(did, file) for file, (spread, _) in bad_files.items() if did in spread.datasets]
        counted = {did, *(link.child for link in self.visibility.shown_links(links))}
        for file, (spread, amount) in bad_files.items():
            if spread.visibility == SHOWN and file in counted and _take_out(spreads, spread, amount):
                groups.append(self._group(spread, amount, words, distrusted | bad[file]))
        groups += [self._group(spread, amount, words, distrusted) for spread, amount in spreads.items()]
        found = holdings(groups, checks, words)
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
            spoilt=sum(group.files for group in groups if group.is_spoilt),
        )

    def _group(self, spread: Placement, amount: FileSum, words: Words, bad: Collection[Rse]) -> FileGroup:
        definition = self.definition
        reasons = definition.reasons(spread, amount.example, words, bad)
        available = definition.at(spread.available_at([SHOWN]))
        at_members = {place for place in available if place.excluded not in (LEFT, SILENT)}
        return FileGroup(
            amount.files,
            amount.bytes,
            counted=frozenset(place for place, reason in reasons.items() if not reason),
            ungranted=frozenset(
                place for place in reasons if not (place.excluded or definition.has_grant(place, spread))
            ),
            known=frozenset(available | definition.at(at.rse_id for at in spread.replicas if not at.archive)),
            reasons=reasons,
            is_spoilt=bool(at_members) and at_members.isdisjoint(reasons),
        )


def _shown(files: Iterable[tuple[Placement, FileSum]]) -> Spreads:
    """Adds up the files that readers get, in whatever other datasets they are."""
    return by_placement(
        (spread._replace(datasets=()), amount) for spread, amount in files if spread.visibility == SHOWN
    )


def _take_out(spreads: Spreads, spread: Placement, file: FileSum) -> bool:
    """Takes one file out of the sums, unless they have none. If its replicas have changed since it
    was summed, another one goes in its place: a bad file must not count as a right one."""
    if not spreads:
        return False
    spread = spread._replace(datasets=())
    if spread not in spreads:
        spread = max(spreads, key=spreads.__getitem__)
    amount = spreads.pop(spread)
    if amount.files > 1:
        spreads[spread] = amount._replace(files=amount.files - 1, bytes=amount.bytes - file.bytes)
    return True


def count(tx: RucioTransaction, did: Did) -> list[PublicDataset]:
    """Counts a shared DID now: a file, a dataset, or each dataset of a container."""
    counting = Counting(current_sums(tx))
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


class FileGroup(NamedTuple):
    """Describes files that are available at the same RSEs."""

    files: int
    bytes: int
    counted: frozenset[CountedRse]
    ungranted: frozenset[CountedRse]
    """The RSEs whose instance may not state these replicas. Only own RSEs are in both."""
    known: frozenset[CountedRse]
    """All these, and the RSEs where the files are bad."""
    reasons: Mapping[CountedRse, str]
    """For each RSE where they are not bad why they do not count; empty where they do."""
    is_spoilt: bool
    """Whether checks have found them bad at all members that have them."""


Checks = Mapping[Rse, SignedCheck]


def holdings(groups: Sequence[FileGroup], checks: Checks, words: Words) -> tuple[Holding, ...]:
    """Returns what each organisation has, the one with the most files first."""
    by_organisation: dict[str, list[CountedRse]] = {}
    for place in sorted({place for group in groups for place in group.known}):
        by_organisation.setdefault(place.organisation, []).append(place)
    found = (_holding(name, rses, groups, checks, words) for name, rses in by_organisation.items())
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


def _rse_holding(place: CountedRse, groups: Sequence[FileGroup], checks: Checks, words: Words) -> RseHolding:
    uncounted = [group for group in groups if group.reasons.get(place)]
    return RseHolding(
        place.rse.instance,
        place.rse.rse,
        place.is_tape,
        *_held(groups, {place}),
        ungranted=sum(group.files for group in groups if place in group.ungranted),
        check=checks.get(place.rse),
        uncounted=sum(group.files for group in uncounted),
        reason=max((group.reasons[place] for group in uncounted), key=rank, default=""),
        is_assumed=place.rse not in words and any(place in group.counted for group in groups),
    )


def _holding(
    name: str, rses: Sequence[CountedRse], groups: Sequence[FileGroup], checks: Checks, words: Words
) -> Holding:
    by_rse = {place: _rse_holding(place, groups, checks, words) for place in rses}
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
