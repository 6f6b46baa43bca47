"""Counts the copies of public datasets in the rows of this Rucio (R7.13). It writes nothing.

It does not read single files, but the sums of ranges, in which the files with the same replicas
are one *placement*. Only files that a verification has found bad are read one by one. Only what is
in the shared namespace is counted, at RSEs that others can read. So all members find the same
numbers.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple, Optional

from nsync.core.catalogue.readings import SlotReader
from nsync.core.namespace import checks, fields
from nsync.core.namespace.checks import SignedCheck
from nsync.core.namespace.keys import Attachment, Did, Rse
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.visibility import Audience, Located
from nsync.rucio_bridge.completeness import current_sums
from nsync.rucio_bridge.copies import tables
from nsync.rucio_bridge.copies.definition import CopyDefinition, CountedRse, HoldStates
from nsync.rucio_bridge.copies.reasons import FOUND_BAD, rank
from nsync.rucio_bridge.copies.tables import DISK, MIXED, TAPE, DamageReport, Holding, PublicDataset, RseHolding
from nsync.rucio_bridge.sums import SHOWN, FileSum, Placement, Sums, by_placement, files_in, shared_types
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.peers.freshness import LEFT, SILENT
from nsync.store.transaction import Transaction

Placements = dict[Placement, FileSum]
"""The files of one dataset, summed up by their placement."""
Checks = Mapping[Rse, SignedCheck]
"""The signed result of the last verification of one dataset at each RSE that has one."""


class JudgedFile(NamedTuple):
    """Says at which RSEs a file counts."""

    reasons: Mapping[str, str]
    """For the id of each open RSE with an available replica why it is no copy; empty if it is."""
    datasets: Sequence[Did]
    """The shared datasets that contain the file."""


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
        """Counts the copies of datasets and single files. `types` gives the type of each DID."""
        datasets = self._sums.of({did: did_type for did, did_type in types.items() if did_type != fields.FILE})
        files = self._sums.of_files(types.keys() - datasets.keys())
        placements = {}
        for did in types:
            its_files = [files[did]] if did in files else files_in(datasets.get(did, ()))
            placements[did] = _shown_to_readers(self._sums.as_readers_see(its_files))

        datasets_of = {did: placement.datasets for did, (placement, _) in files.items()}
        checks = self._checks(placements, datasets_of)
        for did in files:
            checks[did] = {rse: self._about_file(did, rse, check) for rse, check in checks[did].items()}
        # A PUBLIC file goes by its own hold state, and not by those of its datasets: only a change
        # of its own makes its stored count due.
        public_files = tables.of(self._sums.tx.connection, files) if files else {}
        datasets_of_other_files = {did: datasets_of[did] for did in files if did not in public_files}
        hold_states = self.definition.hold_states(placements, datasets_of_other_files)
        return {did: self._counted(did, types[did], placements[did], checks[did], hold_states[did]) for did in types}

    def foreign_datasets_with_files_of(self, datasets: Collection[Did]) -> set[Did]:
        """Returns the datasets that contain a file of these datasets, and have another home than
        that file."""
        inheritance = self._sums.tx.inheritance
        foreign_parents = set()
        for ranges in self._sums.of(shared_types(self._sums.tx, datasets)).values():
            for placement, _ in files_in(ranges):
                for parent in placement.datasets:
                    if inheritance.crosses(parent.scope, placement.scope):
                        foreign_parents.add(parent)
        return foreign_parents

    def of_files(self, files: Collection[Did]) -> dict[Did, JudgedFile]:
        """Judges the replicas of single files, also of suspended ones.

        Files with the same placement are in the same datasets, and so share all that is signed
        about them. One *representative* is judged for them all. Only whether a verification has
        found a file bad is looked up for each.
        """
        summed = self._sums.of_files(files)
        representative_of = _representatives(summed)
        placements: dict[Did, Placements] = {}
        datasets_of = {}
        for did in set(representative_of.values()):
            placement, amount = summed[did]
            placements[did] = {placement: amount}
            datasets_of[did] = placement.datasets
        checks = self._checks(placements, datasets_of)
        hold_states = self.definition.hold_states(placements, datasets_of)

        bad_files = {}
        shared_reasons = {}
        for did in placements:
            placement, _ = summed[did]
            bad_files[did] = bad_at(checks[did])
            shared_reasons[did] = self._reasons_of_file(did, placement, checks[did], hold_states[did])

        judged = {}
        for did, representative in representative_of.items():
            rses_with_bad_replica = bad_files[representative].get(did, ())
            reasons = {}
            for counted, reason in shared_reasons[representative].items():
                reasons[counted.id] = FOUND_BAD if counted.rse in rses_with_bad_replica else reason
            judged[did] = JudgedFile(reasons, datasets_of[representative])
        return judged

    def _reasons_of_file(
        self, file: Did, placement: Placement, checks: Checks, hold_states: HoldStates
    ) -> dict[CountedRse, str]:
        """Returns the reason, or an empty text, for each RSE with an available replica of the file
        itself. Archives that contain it are left out."""
        reasons = self.definition.reasons(placement, file.name, hold_states, distrusted_rses(checks))
        rses = self.definition.readable_among(placement.available_at())
        return {counted: reasons.get(counted, FOUND_BAD) for counted in rses}  # `reasons` lacks the distrusted RSEs

    def _checks(
        self, placements: Mapping[Did, Placements], datasets_of: Mapping[Did, Sequence[Did]]
    ) -> dict[Did, dict[Rse, SignedCheck]]:
        """Returns for each DID the signed results of the RSEs that have a replica, intact or bad.
        For a single file, this is the newest of its own result and those of its datasets."""
        lookups: set[tuple[Did, Rse, Did]] = set()
        for did, its_placements in placements.items():
            for counted in self._rses_with_replicas(its_placements):
                for verified in (did, *datasets_of.get(did, ())):
                    lookups.add((did, counted.rse, verified))
        results = signed_in(self._catalogue, {(rse, verified) for _, rse, verified in lookups})

        newest: dict[Did, dict[Rse, SignedCheck]] = {did: {} for did in placements}
        for did, rse, verified in lookups:
            if (result := results.get((rse, verified))) is not None:
                so_far = newest[did].get(rse, result)
                # The whole result breaks a tie, so that the order of the set does not matter.
                newest[did][rse] = max(so_far, result, key=lambda check: (check.checked_ms, check))
        return newest

    def _about_file(self, file: Did, rse: Rse, check: SignedCheck) -> SignedCheck:
        """Returns what a result says of one file. That of a dataset names only the bad files, so it
        counts this one as checked only if it has counted all that the RSE has of the dataset."""
        dataset = Did(check.scope, check.name)
        if dataset == file:
            return check
        available = 0
        for placement, amount in files_in(self._sums.of({dataset: fields.DATASET}).get(dataset, ())):
            is_there = any(counted.rse == rse for counted in self.definition.readable_among(placement.available_at()))
            if is_there and placement.visibility == SHOWN:
                available += amount.files
        declared = check.bad_files - check.undeclared
        return check if check.files - declared >= available else check._replace(files=check.bad_files)

    def _rses_with_replicas(self, placements: Iterable[Placement]) -> set[CountedRse]:
        """Returns the readable RSEs with a replica, available or bad, that is not in an archive."""
        replicas = (replica for placement in placements for replica in placement.replicas)
        return self.definition.readable_among(replica.rse_id for replica in replicas if not replica.archive)

    def _counted(
        self, did: Did, did_type: str, placements: Placements, checks: Checks, hold_states: HoldStates
    ) -> PublicDataset:
        """Returns the count of one dataset or single file."""
        groups = self._groups(did, placements, checks, hold_states)
        its_holdings = holdings(groups, checks, hold_states)
        home = self._charter.home(did.scope)
        return PublicDataset(
            did,
            did_type,
            home.name if home is not None else "",
            files=sum(group.files for group in groups),
            bytes=sum(group.bytes for group in groups),
            copies=len([holding for holding in its_holdings if holding.is_whole]),
            holdings=its_holdings,
            reports=reports(checks, self._me.name),
            spoilt=sum(group.files for group in groups if group.is_spoilt),
        )

    def _groups(self, did: Did, placements: Placements, checks: Checks, hold_states: HoldStates) -> list[FileGroup]:
        """Divides a dataset into groups of files that count at the same RSEs: one for each file
        that was found bad somewhere, and one for the rest of each placement."""
        distrusted = distrusted_rses(checks)
        bad_rses_of = bad_at(checks)
        groups = []
        # The bad files come first: each is taken out of `placements`, or it would count twice.
        for file, (placement, amount) in self._shown_members(did, bad_rses_of).items():
            if _take_out(placements, placement, amount):
                groups.append(self._group(placement, amount, hold_states, distrusted | bad_rses_of[file]))
        for placement, amount in placements.items():
            groups.append(self._group(placement, amount, hold_states, distrusted))
        return groups

    def _shown_members(self, did: Did, files: Collection[Did]) -> dict[Did, tuple[Placement, FileSum]]:
        """Returns those of `files` that readers see in the dataset `did`, or that are `did` itself.
        A result can name other files too, such as one that was detached since."""
        summed = self._sums.of_files(files)
        links = [Attachment(did, file) for file, (placement, _) in summed.items() if did in placement.datasets]
        members = {did, *(link.child for link in self.visibility.shown_links(links))}
        shown = {}
        for file, (placement, amount) in summed.items():
            if file in members and placement.visibility == SHOWN:
                shown[file] = (placement, amount)
        return shown

    def _group(self, placement: Placement, amount: FileSum, hold_states: HoldStates, bad: Collection[Rse]) -> FileGroup:
        """Judges files of one placement, whose replicas at the RSEs `bad` were found bad."""
        definition = self.definition
        reasons = definition.reasons(placement, amount.example, hold_states, bad)
        counting = set()
        ungranted = set()
        for rse, reason in reasons.items():
            if not reason:
                counting.add(rse)
            if not rse.excluded and not definition.has_grant(rse, placement):
                ungranted.add(rse)
        available = definition.readable_among(placement.available_at([SHOWN]))
        at_members = {rse for rse in available if rse.excluded not in (LEFT, SILENT)}
        return FileGroup(
            amount.files,
            amount.bytes,
            counted=frozenset(counting),
            ungranted=frozenset(ungranted),
            rses=frozenset(available | self._rses_with_replicas([placement])),
            reasons=reasons,
            is_spoilt=bool(at_members) and at_members.isdisjoint(reasons),  # `reasons` lacks the bad RSEs
        )


def _representatives(summed: Mapping[Did, tuple[Placement, FileSum]]) -> dict[Did, Did]:
    """Maps each file to the first file with the same placement. A file that is in no dataset stands
    for itself, since all that is signed about it is signed under its own name."""
    first_with: dict[Placement, Did] = {}
    representative_of = {}
    for did, (placement, _) in summed.items():
        if placement.datasets:
            representative_of[did] = first_with.setdefault(placement, did)
        else:
            representative_of[did] = did
    return representative_of


def _shown_to_readers(files: Iterable[tuple[Placement, FileSum]]) -> Placements:
    """Adds up the files that readers get. Placements that differ only in their other datasets
    become one."""
    return by_placement(
        (placement._replace(datasets=()), amount) for placement, amount in files if placement.visibility == SHOWN
    )


def _take_out(placements: Placements, placement: Placement, file: FileSum) -> bool:
    """Subtracts one file from `placements`. Returns False if there is no file left to subtract.

    If the replicas of the file have changed since it was summed, its placement may be missing. It
    is then subtracted from the largest one, because a bad file must not count as an intact one.
    """
    if not placements:
        return False
    placement = placement._replace(datasets=())
    if placement not in placements:
        placement = max(placements, key=placements.__getitem__)
    amount = placements.pop(placement)
    if amount.files > 1:
        placements[placement] = amount._replace(files=amount.files - 1, bytes=amount.bytes - file.bytes)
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


# ---- Who holds a dataset, judged by where its files are and what verifications have found (R7.13)
#
# This part does no I/O. Files that lie at the same RSEs are one `FileGroup`, so a dataset has a few
# groups however large it is.


class FileGroup(NamedTuple):
    """Describes files that are available at the same RSEs."""

    files: int
    bytes: int
    counted: frozenset[CountedRse]
    """The RSEs at which they count."""
    ungranted: frozenset[CountedRse]
    """The RSEs whose instance may not state these replicas. Only own RSEs can be `counted` too."""
    rses: frozenset[CountedRse]
    """All RSEs that have these files, intact or bad."""
    reasons: Mapping[CountedRse, str]
    """For each RSE where they are not bad why they do not count; empty where they do."""
    is_spoilt: bool
    """Whether verifications have found them bad at all members that have them."""


def holdings(groups: Sequence[FileGroup], checks: Checks, hold_states: HoldStates) -> tuple[Holding, ...]:
    """Returns what each organisation has, the one with the most files first."""
    rses_of: dict[str, list[CountedRse]] = {}
    for rse in sorted({rse for group in groups for rse in group.rses}):
        rses_of.setdefault(rse.organisation, []).append(rse)
    unsorted = [_holding(organisation, rses, groups, checks, hold_states) for organisation, rses in rses_of.items()]
    return tuple(sorted(unsorted, key=lambda holding: (-holding.files, holding.organisation)))


def bad_at(checks: Checks) -> dict[Did, set[Rse]]:
    """Returns the files that were found bad although Rucio has them as available, each with the
    RSEs concerned. The owner of the RSE or another instance may have found them."""
    bad_rses_of: dict[Did, set[Rse]] = {}
    for rse, check in checks.items():
        for file in check.bad:
            if not file.declared:  # the state of a declared replica tells by itself whether it counts
                bad_rses_of.setdefault(Did(file.scope, file.name), set()).add(rse)
    for rse, report in _unanswered_reports(checks):
        bad_rses_of.setdefault(Did(report.scope, report.name), set()).add(rse)
    return bad_rses_of


def distrusted_rses(checks: Checks) -> set[Rse]:
    """Returns the RSEs whose result counts more undeclared bad files than it has room to name. Any
    file may be among the unnamed ones, so none counts there."""
    distrusted = set()
    for rse, check in checks.items():
        named = [file for file in check.bad if not file.declared]
        if check.undeclared > len(named):
            distrusted.add(rse)
    return distrusted


def reports(checks: Checks, me: str) -> tuple[DamageReport, ...]:
    """Returns what others have found bad at the RSEs of `me` since it last verified them itself."""
    return tuple(sorted({report for rse, report in _unanswered_reports(checks) if rse.instance == me}))


def _unanswered_reports(checks: Checks) -> Iterator[tuple[Rse, DamageReport]]:
    """Yields each replica that one instance has found bad at the RSE of another, unless the owner
    has verified that RSE since."""
    for reporter, check in checks.items():
        for file in check.bad:
            for other in file.also_bad:
                rse = Rse(*other)
                is_answered = rse in checks and checks[rse].checked_ms >= check.checked_ms
                if rse.instance != reporter.instance and not is_answered:
                    yield rse, DamageReport(reporter.instance, check.checked_ms, rse.rse, file.scope, file.name)


def _rse_holding(
    counted: CountedRse, groups: Sequence[FileGroup], checks: Checks, hold_states: HoldStates
) -> RseHolding:
    """Sums up what one RSE has of a dataset."""
    amount = _counted_at(groups, {counted})
    uncounted = [group for group in groups if group.reasons.get(counted)]
    return RseHolding(
        counted.rse.instance,
        counted.rse.rse,
        counted.is_tape,
        amount.files,
        amount.bytes,
        ungranted=sum(group.files for group in groups if counted in group.ungranted),
        check=checks.get(counted.rse),
        uncounted=sum(group.files for group in uncounted),
        reason=max((group.reasons[counted] for group in uncounted), key=rank, default=""),
        is_assumed=counted.rse not in hold_states and any(counted in group.counted for group in groups),
    )


def _holding(
    organisation: str, rses: Sequence[CountedRse], groups: Sequence[FileGroup], checks: Checks, hold_states: HoldStates
) -> Holding:
    """Sums up what one organisation has of a dataset at all its RSEs. A file counts once."""
    by_rse = {rse: _rse_holding(rse, groups, checks, hold_states) for rse in rses}
    files, size = _counted_at(groups, rses)
    on_disk = _counted_at(groups, {rse for rse in rses if not rse.is_tape})
    on_tape = _counted_at(groups, {rse for rse in rses if rse.is_tape})
    if on_disk.files == files:
        medium = DISK
    elif on_tape.files == files:
        medium = TAPE
    else:
        medium = MIXED
    is_whole = files == sum(group.files for group in groups)
    checked_ms = _all_checked_since_ms(groups, by_rse, files)
    return Holding(organisation, files, size, is_whole, medium, checked_ms, tuple(by_rse.values()))


def _all_checked_since_ms(
    groups: Sequence[FileGroup], by_rse: Mapping[CountedRse, RseHolding], files: int
) -> Optional[int]:
    """Returns the latest time since which each of an organisation's `files` was checked at one of
    its RSEs; None if some never were."""
    checked_ms_at = {rse: holding.checked_ms for rse, holding in by_rse.items() if holding.checked_ms is not None}
    # Go back in time until the RSEs that were checked since then have all files between them.
    for since_ms in sorted(checked_ms_at.values(), reverse=True):
        recent = {rse for rse, checked_ms in checked_ms_at.items() if checked_ms >= since_ms}
        if _counted_at(groups, recent).files == files:
            return since_ms
    return None


class _Amount(NamedTuple):
    files: int
    bytes: int


def _counted_at(groups: Sequence[FileGroup], rses: Collection[CountedRse]) -> _Amount:
    """Returns the files and bytes that count at any of these RSEs."""
    counting = [group for group in groups if not group.counted.isdisjoint(rses)]
    return _Amount(sum(group.files for group in counting), sum(group.bytes for group in counting))


# ---- The signed results of verifications (R7.12)


def signed_checks(tx: Transaction, pairs: Collection[tuple[Rse, Did]]) -> dict[tuple[Rse, Did], SignedCheck]:
    """Returns the result in effect for each of these RSEs and datasets that has one."""
    return signed_in(tx.catalogue, pairs)


def signed_in(catalogue: Catalogue, pairs: Collection[tuple[Rse, Did]]) -> dict[tuple[Rse, Did], SignedCheck]:
    """Returns the same as `signed_checks`, for a caller that has only a catalogue."""
    pair_by_key = {checks.result_key(*pair): pair for pair in pairs}
    reader = SlotReader(catalogue.rulings)
    slots = catalogue.slots(pair_by_key) if pair_by_key else {}
    results = {}
    for key, (rse, did) in pair_by_key.items():
        slot = reader.value(key, slots.get(key, ()))
        if slot is None:
            continue
        result = checks.result_in(slot.value)
        # Results are not validated on arrival, so one may be malformed or name another dataset.
        if result is not None and (result.scope, result.name) == did.names:
            results[rse, did] = result
    return results
