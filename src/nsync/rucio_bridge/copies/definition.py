"""Decides which available replicas count as copies (R7.13). The counts, the order of readers'
addresses, and the commands that release a copy all ask here.

A replica counts if it is held (protected from the reaper), if its holder is a member that was heard
from recently, and if no other counted replica has the same address. The module `reasons` lists the
ways in which a replica can fail to count.

The functions do not take single files but *placements*. A placement describes all files of a
dataset that have replicas at the same RSEs in the same states.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from functools import cached_property
from typing import NamedTuple

from nsync.core.catalogue.entries import ReplicaEntry
from nsync.core.catalogue.readings import SlotReader
from nsync.core.namespace import holds, storage
from nsync.core.namespace.keys import Did, Replica, Rse
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.foreign_storage import addresses_below
from nsync.rucio_access.tables.rse_rows import LocalRse, own_entry, protocol_of, protocol_rows
from nsync.rucio_bridge.copies.reasons import CACHE, NO_GRANT, SAME_ADDRESS
from nsync.rucio_bridge.storage import own_storage, readable
from nsync.rucio_bridge.sums import AVAILABLE, SHOWN, SUSPENDED, Placement, StoredAt

_CACHE_COLUMNS = {("volatile", "True"), ("staging_area", "True")}
_WORST_FIRST = (holds.UNCONFIRMED, holds.ENDING, holds.UNLOCKED, holds.NOT_HELD)
"""The hold states other than HELD. If the files at an RSE have several, the first is reported."""


class CountedRse(NamedTuple):
    """Describes an RSE that others can read.

    Its `repr` is part of a stored digest (`job._basis`), so a new name or field causes a recount.
    """

    rse: Rse
    organisation: str
    is_tape: bool
    id: str
    excluded: str
    """The reason why nothing counts there, if there is one."""
    overlaps: tuple[str, ...]
    """The ids of the RSEs whose storage may have the same files."""


HoldStates = Mapping[Rse, str]
"""The hold state of one dataset at each RSE that has one (`core.namespace.holds`)."""


def is_cache(rse: LocalRse) -> bool:
    """Tells whether the files at an RSE may be deleted at any time."""
    return not _CACHE_COLUMNS.isdisjoint(rse.columns)


class CopyDefinition:
    """Applies the definition within one snapshot, in which the map of scopes is in effect."""

    def __init__(self, tx: RucioTransaction) -> None:
        self._tx = tx
        self._grants: dict[tuple[str, str, str], bool] = {}
        """The cached answers of `has_grant`, by instance, scope and prefix."""

    @cached_property
    def rses(self) -> dict[str, CountedRse]:
        """Returns the RSEs that others can read, by their ids."""
        tx = self._tx
        open_ids = [rse_id for rse_id, is_open in readable.open_rses(tx.rows).items() if is_open]
        rows = tx.rows.rses(open_ids)
        absence_of = readable.absent_instances(tx)
        overlaps = own_storage.overlapping_rses(tx.session, open_ids)
        rses = {}
        for rse_id in open_ids:
            row = rows[rse_id]
            owner = tx.charter.by_name(row.fact.instance)
            if owner is None:
                continue
            is_tape = not storage.is_readable_disk(own_entry(row, ()).attributes)
            excluded = absence_of.get(owner.name, "")
            if not excluded and is_cache(row):
                excluded = CACHE
            rses[row.id] = CountedRse(row.fact, owner.organisation, is_tape, row.id, excluded, overlaps[row.id])
        return rses

    def readable_among(self, rse_ids: Iterable[str]) -> set[CountedRse]:
        """Returns those of these RSEs that others can read."""
        return {self.rses[rse_id] for rse_id in rse_ids if rse_id in self.rses}

    # ---- hold states

    def own_hold_states(self, placements: Collection[Placement]) -> dict[str, str]:
        """Derives from Rucio's rows the hold state of one dataset at this instance's shared RSEs.
        `placements` are those of its files. Returns the states by RSE id.

        An RSE is HELD if it holds some files, and another own RSE holds each file that it has but
        does not hold. Rucio leaves such replicas to the reaper whenever it moves a part of a
        dataset. Any other RSE gets the worst state of its replicas.
        """
        shared_ids = self._tx.rows.shared_rse_ids()
        holding_some: set[str] = set()
        with_unprotected_file: set[str] = set()
        bad_states: dict[str, set[str]] = {}
        for placement in placements:
            replicas = _available_at(placement, shared_ids)
            holding_these = {replica.rse_id for replica in replicas if _is_held(replica)}
            holding_some |= holding_these
            for replica in replicas:
                if replica.hold == holds.HELD or replica.rse_id in holding_these:
                    continue
                bad_states.setdefault(replica.rse_id, set()).add(replica.hold)
                if not self._any_can_count(holding_these):
                    with_unprotected_file.add(replica.rse_id)

        states = {rse_id: min(its_states, key=_WORST_FIRST.index) for rse_id, its_states in bad_states.items()}
        for rse_id in holding_some - with_unprotected_file:
            states[rse_id] = holds.HELD
        return states

    def _any_can_count(self, rse_ids: Iterable[str]) -> bool:
        """Tells whether one of these RSEs can be read by others, and is not excluded as a whole."""
        return any(not rse.excluded for rse in self.readable_among(rse_ids))

    def signed_hold_states(self, pairs: Collection[tuple[Rse, Did]]) -> dict[tuple[Rse, Did], str]:
        """Returns the signed hold state for each of these RSEs and datasets that has one."""
        pair_by_key = {holds.hold_key(*pair): pair for pair in pairs}
        catalogue = self._tx.catalogue
        reader = SlotReader(catalogue.rulings)
        slots = catalogue.slots(pair_by_key) if pair_by_key else {}
        states = {}
        for key, pair in pair_by_key.items():
            slot = reader.value(key, slots.get(key, ()))
            if slot is not None:
                states[pair] = holds.state_in(slot.value)
        return states

    def hold_states(
        self, placements: Mapping[Did, Collection[Placement]], datasets_of: Mapping[Did, Collection[Did]]
    ) -> dict[Did, HoldStates]:
        """Returns the hold states of datasets and single files: at own RSEs by Rucio's rows, and at
        foreign RSEs as their owners have signed them.

        A file that has datasets in `datasets_of` is held at an RSE if any of them is held there.
        For every other DID, the state that was signed for the DID itself applies.
        """
        lookups: set[tuple[Did, Rse, Did]] = set()
        for did, its_placements in placements.items():
            for rse in self._foreign_rses_of(its_placements):
                for dataset in datasets_of.get(did) or [did]:
                    lookups.add((did, rse, dataset))
        signed = self.signed_hold_states({(rse, dataset) for _, rse, dataset in lookups})

        states = {did: self._own_hold_states_by_rse(placements[did]) for did in placements}
        # Sorted, so that a file whose datasets have different states always gets the same one.
        for did, rse, dataset in sorted(lookups):
            if (rse, dataset) in signed and states[did].get(rse) != holds.HELD:
                states[did][rse] = signed[rse, dataset]
        return dict(states)

    def _foreign_rses_of(self, placements: Collection[Placement]) -> list[Rse]:
        """Returns the readable RSEs of other instances that have a replica in these placements."""
        rse_ids = (replica.rse_id for placement in placements for replica in placement.replicas)
        return [counted.rse for counted in self.readable_among(rse_ids) if counted.rse.instance != self._tx.me.name]

    def _own_hold_states_by_rse(self, placements: Collection[Placement]) -> dict[Rse, str]:
        by_id = self.own_hold_states(placements)
        return {counted.rse: by_id[counted.id] for counted in self.readable_among(by_id)}

    # ---- all conditions together

    def reasons(
        self, placement: Placement, example: str, hold_states: HoldStates, bad_at: Collection[Rse] = ()
    ) -> dict[CountedRse, str]:
        """Returns for each RSE at which the files of a placement are available why they do not
        count there, or an empty text if they do. The RSEs in `bad_at` are left out.

        `example` names one of the files. Its addresses stand for those of all.
        """
        reasons = {}
        for counted in self.readable_among(placement.available_at([SHOWN])):
            if counted.rse not in bad_at:
                reasons[counted] = self._reason(counted, placement, hold_states)
        # Addresses come last: a replica that does not count must not displace one that does.
        candidates = [counted for counted, reason in reasons.items() if not reason]
        for counted in self._with_duplicate_address(Did(placement.scope, example), candidates):
            reasons[counted] = SAME_ADDRESS
        return reasons

    def _reason(self, counted: CountedRse, placement: Placement, hold_states: HoldStates) -> str:
        """Tests all conditions that concern one RSE alone. Returns the first that fails, or an
        empty text."""
        if counted.excluded:
            return counted.excluded
        if counted.rse.instance != self._tx.me.name and not self.has_grant(counted, placement):
            return NO_GRANT
        hold_state = hold_states.get(counted.rse, holds.HELD)  # an earlier release states none
        return "" if hold_state == holds.HELD else hold_state

    def has_grant(self, counted: CountedRse, placement: Placement) -> bool:
        """Tells whether the instance of an RSE may state these replicas. Without that permission it
        cannot retract them either, so nobody would learn of their deletion."""
        key = (counted.rse.instance, placement.scope, placement.prefix)
        if key not in self._grants:
            instance = self._tx.charter.by_name(counted.rse.instance)
            self._grants[key] = (
                instance is not None
                and not instance.is_closed
                and self._tx.catalogue.rulings.may(instance, placement.scope, placement.prefix, "replica").effective
            )
        return self._grants[key]

    def _with_duplicate_address(self, file: Did, rses: Collection[CountedRse]) -> list[CountedRse]:
        """Returns the RSEs at which a file has an address that it also has at an earlier RSE. The
        RSEs of the file's home come first, so that the home's replica is the one that counts."""
        rse_ids = {counted.id for counted in rses}
        overlapping = [counted for counted in rses if not rse_ids.isdisjoint(counted.overlaps)]
        if not overlapping:
            return []
        home = self._tx.charter.home(file.scope)
        home_name = None if home is None else home.name
        overlapping_in_order = sorted(overlapping, key=lambda counted: (counted.organisation != home_name, counted.rse))
        rows = self._tx.rows.read([Replica(file, counted.rse) for counted in overlapping])
        protocols = protocol_rows(self._tx.session, [counted.id for counted in overlapping])

        earlier_addresses: set[object] = set()
        duplicates = []
        for counted in overlapping_in_order:
            row = rows.get(Replica(file, counted.rse))
            path = row.path if isinstance(row, ReplicaEntry) else ""  # in an archive, only the folder is compared
            addresses = addresses_below(map(protocol_of, protocols[counted.id]), path)
            if not earlier_addresses.isdisjoint(addresses):
                duplicates.append(counted)
            earlier_addresses |= addresses
        return duplicates


def _available_at(placement: Placement, rse_ids: Collection[str]) -> list[StoredAt]:
    """Returns the AVAILABLE replicas of a placement at these RSEs."""
    return [replica for replica in placement.replicas if replica.state == AVAILABLE and replica.rse_id in rse_ids]


def _is_held(replica: StoredAt) -> bool:
    """Tells whether a replica is held, and is the file itself or a shared archive with it."""
    return replica.hold == holds.HELD and replica.archive in ("", SHOWN, SUSPENDED)
