"""Lists the metadata keys and RSEs that the node would publish after an import (R7.23).

A dry run of an import signs nothing, since it has no key and must not take the write lock. So each
of its transactions compares the rows that would be shared with the catalogue, before its rollback.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from typing import Any

from sqlalchemy import select

from nsync.common.clocks import wall_ms
from nsync.core.catalogue.entries import DidEntry, Entry, ReplicaEntry
from nsync.core.namespace.fields import FILE, PUBLIC
from nsync.core.namespace.keys import Did, Fact, Replica
from nsync.errors import ConfigError
from nsync.importing.writer.desired_state import AT
from nsync.importing.writer.parts import ImportCase, PartStore
from nsync.instance import config, misread, options
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import private_values, rse_rows
from nsync.rucio_access.tables.doubtful_values import Doubt, Doubts, with_values_of
from nsync.rucio_access.tables.private_values import PrivateKeys
from nsync.rucio_access.tables.rse_rows import LocalRse
from nsync.rucio_bridge.capture import shared_rses
from nsync.rucio_bridge.outgoing.preview import Preview
from nsync.rucio_bridge.storage import offers
from nsync.store import schema, withheld
from nsync.store.inheritance import reached_from
from nsync.store.sql.fact_set import FactSet


class ImportPreview:
    """Collects what one dry run would publish, by the options that rucio.cfg has now."""

    def __init__(self) -> None:
        self.lists = Preview()
        self.private_keys = config.private_metadata()
        self.in_public: set[Did] = set()
        """The items that a later transaction would put into a PUBLIC container."""
        self._listed = FactSet()
        self._unloaded: list[str] = []
        self._doubts: set[Doubt] = set()

    def warnings(self) -> list[str]:
        """Says why a key that is meant to be private would be published, and which keys would wait
        for the operator."""
        waiting = sorted({(withheld.as_pattern(doubt.key), doubt.reason) for doubt in self._doubts})
        doubtful = (
            f"the node would withhold {key} from the peers until you decide: {reason}" for key, reason in waiting
        )
        return [*misread.problems(), *self._unloaded, *doubtful]

    def as_json(self) -> dict[str, Any]:
        """Returns what the commands print of it with --json."""
        return {
            "rses": [rse._asdict() for rse in self.lists.rses()],
            "keys": [key._asdict() for key in self.lists.metadata()],
            "private_keys": list(self.private_keys),
        }

    def add(self, tx: RucioTransaction, parts: PartStore, items: Collection[Did], rses: Collection[str]) -> None:
        """Adds the changed `items` with their content, and the RSEs of these names."""
        self._unloaded = list(filter(None, [config.unloaded_private_keys(tx.connection, wall_ms())]))
        in_effect = private_values.stored(tx.connection).patterns  # also those that have left the option
        self.private_keys = tuple(dict.fromkeys((*self.private_keys, *in_effect)))
        shared, private = _shared_rses(tx), PrivateKeys(self.private_keys)
        doubts = Doubts(private, tx.doubts.notes)
        written = [rse for rse in shared.values() if rse.name in rses]
        self.lists.add_rows(_entries_of(tx, written), tx.catalogue)
        for cases in self._shared_cases(tx, parts, items):
            rows: dict[Fact, Entry] = {}
            used = set()
            shown = tx.catalogue.entries([case.did for case in cases if case.row and doubts.in_row(case.row)])
            for case in cases:
                assert case.row is not None
                row, entry = case.row.with_values(private.public_values(case.row)), shown.get(case.did)
                doubtful = doubts.new_in(row, entry if isinstance(entry, DidEntry) else None)
                self._doubts.update(doubtful)
                rows[case.did] = with_values_of(row, doubtful, None)
                for key, value in case.values.items():
                    if key.startswith(AT) and (rse := shared.get(key.removeprefix(AT))) is not None:
                        path, state = value
                        path = path or tx.rows.path_rule(rse).path(case.did.scope, case.did.name, None)
                        rows[Replica(case.did, rse.fact)] = ReplicaEntry(path, state)
                        used.add(rse.id)
            rows |= _entries_of(tx, [shared[rse_id] for rse_id in used])
            self._listed.update(self.lists.add_rows(rows, tx.catalogue))

    def _shared_cases(
        self, tx: RucioTransaction, parts: PartStore, items: Collection[Did]
    ) -> Iterator[list[ImportCase]]:
        """Yields in parts what is or becomes shared of `items` and their content (R7.2), unless it
        was listed before."""
        scopes = {*options.words("shared_scopes"), *tx.session.scalars(select(schema.shared_scope.c.scope))}
        above = tx.rows.ancestors_of(items)
        public = {did for did, row in tx.rows.read_states({*items, *above}).items() if row.opendata == PUBLIC}
        entering = reached_from(public | self.in_public.intersection(items), above).intersection(items)

        def cases(dids: Collection[Did], do_enter: bool) -> list[ImportCase]:
            new = set(dids) - self._listed.among(dids)
            if not do_enter:
                new = {did for did in new if did.scope in scopes} | (new & tx.catalogue.entries(new).keys())
            return [case for case in parts.read(list(map(ImportCase, sorted(new)))) if case.row is not None]

        for level, do_enter in ((entering, True), (set(items) - entering, False)):
            yield cases(level, do_enter)
            while level:
                parents, level = level, set()
                for links in tx.rows.content_of(parents):
                    content = cases({link.child for link in links}, do_enter)
                    # What was shared before has its content shared, or is a changed item itself.
                    collections = {case.did for case in content if case.row and case.row.identity.type != FILE}
                    level |= collections - tx.catalogue.entries(collections).keys()
                    yield content


def _shared_rses(tx: RucioTransaction) -> dict[str, LocalRse]:
    """Returns the RSEs that the node would share, by their ids."""
    with suppress(ConfigError):  # the import warns of a wrong expression
        selected = shared_rses.selected(tx.session, config.rse_expression())
        inspected = offers.inspect(tx.rows, selected, offers.stored(tx.connection))
        rses = tx.rows.rses(selected)
        return {rse_id: rses[rse_id] for rse_id, offer in inspected.items() if offer.is_shared}
    return {}


def _entries_of(tx: RucioTransaction, rses: Iterable[LocalRse]) -> dict[Fact, Entry]:
    by_id = {rse.id: rse for rse in rses}
    protocols = rse_rows.protocol_rows(tx.session, by_id) if by_id else {}
    return {rse.fact: rse_rows.own_entry(rse, protocols[rse.id]) for rse in by_id.values()}
