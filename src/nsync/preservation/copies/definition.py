"""Decides which available replicas count as copies (R7.13). Counts, the order of readers'
addresses, and the commands that end a protection all ask here.

A replica counts if it is held, if its holder is a member that was heard, and if no other one that
counts has its address. `reasons` has all the ways in which it can fail to.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from functools import cached_property
from typing import NamedTuple

from nsync.core.catalogue.entries import ReplicaEntry
from nsync.core.catalogue.readings import SlotReader
from nsync.core.namespace import holds, storage
from nsync.core.namespace.keys import Did, Replica, Rse
from nsync.foreign_storage import addresses_below
from nsync.preservation.copies.reasons import CACHE, NO_GRANT, SAME_ADDRESS
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.rse_rows import LocalRse, own_entry, protocol_of, protocol_rows
from nsync.rucio_bridge.storage import own_storage, readable
from nsync.rucio_bridge.sums import AVAILABLE, SHOWN, SUSPENDED, Placement

_OF_A_CACHE = {("volatile", "True"), ("staging_area", "True")}
_WORST_FIRST = (holds.UNCONFIRMED, holds.ENDING, holds.UNLOCKED, holds.NOT_HELD)


class CountedRse(NamedTuple):
    """Describes an RSE that others can read."""

    rse: Rse
    organisation: str
    is_tape: bool
    id: str
    excluded: str
    """The reason why nothing counts there, if there is one."""
    overlaps: tuple[str, ...]
    """The ids of the RSEs whose storage may have the same files."""


Words = Mapping[Rse, str]
"""What the RSEs that state it say of one dataset (`core.namespace.holds`)."""


def is_cache(rse: LocalRse) -> bool:
    """Tells whether the files at an RSE may go at any time."""
    return not _OF_A_CACHE.isdisjoint(rse.columns)


class CopyDefinition:
    """Decides within one snapshot, in which the map of scopes is in effect."""

    def __init__(self, tx: RucioTransaction) -> None:
        self._tx = tx
        self._grants: dict[tuple[str, str, str], bool] = {}

    @cached_property
    def rses(self) -> dict[str, CountedRse]:
        """Returns the RSEs that others can read, by their ids."""
        tx = self._tx
        ids = [rse_id for rse_id, is_open in readable.open_rses(tx.rows).items() if is_open]
        known, absent = tx.rows.rses(ids), readable.absent_instances(tx)
        overlaps = own_storage.overlapping_rses(tx.session, ids)
        found = {}
        for rse in (known[rse_id] for rse_id in ids):
            if (owner := tx.charter.by_name(rse.fact.instance)) is not None:
                is_tape = not storage.is_readable_disk(own_entry(rse, ()).attributes)
                excluded = absent.get(owner.name) or (CACHE if is_cache(rse) else "")
                found[rse.id] = CountedRse(rse.fact, owner.organisation, is_tape, rse.id, excluded, overlaps[rse.id])
        return found

    def at(self, rse_ids: Iterable[str]) -> set[CountedRse]:
        """Returns those of these RSEs that others can read."""
        return {self.rses[rse_id] for rse_id in rse_ids if rse_id in self.rses}

    # ---- held

    def own_words(self, spreads: Collection[Placement]) -> dict[str, str]:
        """Returns what each own RSE with any of these files has to say of them, by its id.

        A file that waits for the reaper does not matter if another own RSE holds it. Rucio leaves
        such replicas behind whenever it moves a part of a dataset.
        """
        shared = self._tx.rows.shared_rse_ids()
        holding: set[str] = set()
        faults: dict[str, set[str]] = {}
        lacking: set[str] = set()
        for spread in spreads:
            own = [at for at in spread.replicas if at.state == AVAILABLE and at.rse_id in shared]
            held = {at.rse_id for at in own if at.hold == holds.HELD and at.archive in ("", SHOWN, SUSPENDED)}
            holding |= held
            for at in (at for at in own if at.rse_id not in held and at.hold != holds.HELD):
                faults.setdefault(at.rse_id, set()).add(at.hold)
                if all(place.excluded for place in self.at(held)):
                    lacking.add(at.rse_id)
        words = {rse_id: min(found, key=_WORST_FIRST.index) for rse_id, found in faults.items()}
        return {**words, **dict.fromkeys(holding - lacking, holds.HELD)}

    def signed_words(self, pairs: Collection[tuple[Rse, Did]]) -> dict[tuple[Rse, Did], str]:
        """Returns the word in effect for each of these RSEs and datasets that has one."""
        wanted = {holds.hold_key(*pair): pair for pair in pairs}
        catalogue = self._tx.catalogue
        reader, slots = SlotReader(catalogue.rulings), catalogue.slots(wanted) if wanted else {}
        stated = {pair: reader.value(key, slots.get(key, ())) for key, pair in wanted.items()}
        return {pair: holds.state_in(slot.value) for pair, slot in stated.items() if slot is not None}

    def words(
        self, spreads: Mapping[Did, Collection[Placement]], datasets_of: Mapping[Did, Collection[Did]]
    ) -> dict[Did, Words]:
        """Returns the words for datasets and files: the own ones by the rows, and the others as
        signed. A file is held if one of its datasets is; if none is given, its own word holds."""
        asked: set[tuple[Did, Rse, Did]] = set()
        for did in spreads:
            for place in self.at(at.rse_id for spread in spreads[did] for at in spread.replicas):
                if place.rse.instance != self._tx.me.name:
                    asked.update((did, place.rse, dataset) for dataset in datasets_of.get(did) or [did])
        signed = self.signed_words({(rse, dataset) for _, rse, dataset in asked})
        found = {did: self._own_by_name(spreads[did]) for did in spreads}
        for did, rse, dataset in sorted(asked):
            if (rse, dataset) in signed and found[did].get(rse) != holds.HELD:
                found[did][rse] = signed[rse, dataset]
        return dict(found)

    def _own_by_name(self, spreads: Collection[Placement]) -> dict[Rse, str]:
        words = self.own_words(spreads)
        return {place.rse: words[place.id] for place in self.at(words)}

    # ---- all conditions

    def reasons(
        self, spread: Placement, example: str, words: Words, bad: Collection[Rse] = ()
    ) -> dict[CountedRse, str]:
        """Returns each RSE at which some files are available and not `bad`, with the reason why
        they do not count there; empty where they do. The addresses of the file `example` stand for
        those of all."""
        found = {}
        for place in self.at(spread.available_at([SHOWN])):
            if place.rse not in bad:
                found[place] = self._reason(place, spread, words)
        counting = [place for place, reason in found.items() if not reason]
        found.update(dict.fromkeys(self._repeated(Did(spread.scope, example), counting), SAME_ADDRESS))
        return found

    def _reason(self, place: CountedRse, spread: Placement, words: Words) -> str:
        if place.excluded:
            return place.excluded
        if place.rse.instance != self._tx.me.name and not self.has_grant(place, spread):
            return NO_GRANT
        word = words.get(place.rse, holds.HELD)  # an earlier release states none
        return "" if word == holds.HELD else word

    def has_grant(self, place: CountedRse, spread: Placement) -> bool:
        """Tells whether the instance of an RSE may state these replicas, and so also their end."""
        asked = (place.rse.instance, spread.scope, spread.prefix)
        if asked not in self._grants:
            instance = self._tx.charter.by_name(place.rse.instance)
            self._grants[asked] = (
                instance is not None
                and not instance.is_closed
                and self._tx.catalogue.rulings.may(instance, spread.scope, spread.prefix, "replica").effective
            )
        return self._grants[asked]

    def _repeated(self, file: Did, places: Collection[CountedRse]) -> list[CountedRse]:
        """Returns the RSEs at which a file has an address that an earlier one has too. Those of the
        home come first."""
        ids = {place.id for place in places}
        suspects = [place for place in places if not ids.isdisjoint(place.overlaps)]
        if not suspects:
            return []
        home = self._tx.charter.home(file.scope)
        rows = self._tx.rows.read([Replica(file, place.rse) for place in suspects])
        protocols = protocol_rows(self._tx.session, [place.id for place in suspects])
        seen: set[object] = set()
        repeated = []
        for place in sorted(suspects, key=lambda place: (place.organisation != (home and home.name), place.rse)):
            row = rows.get(Replica(file, place.rse))
            path = row.path if isinstance(row, ReplicaEntry) else ""  # in an archive, only the folder is compared
            addresses = addresses_below(map(protocol_of, protocols[place.id]), path)
            if not seen.isdisjoint(addresses):
                repeated.append(place)
            seen |= addresses
        return repeated
