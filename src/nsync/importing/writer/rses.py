"""Makes the RSEs that stand for the storage of a source. Like those of peers, they can only be
read, and each replica has its own path. An attribute or a protocol follows the source, unless
somebody has set, changed or deleted it by hand.

Another Rucio says for all its files where they are, so its RSEs may move. Records name only some
of the files at an RSE. So their import never takes an address from one, and adds none that another
RSE has. That is decided here, since imports wait for each other only within their transactions.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Optional

from rucio.core.rse import add_rse, add_rse_attribute
from sqlalchemy import select

from nsync.core.catalogue.entries import RseEntry
from nsync.core.namespace import storage
from nsync.core.namespace.keys import Rse
from nsync.core.namespace.storage import StorageProtocol
from nsync.errors import ConfigError
from nsync.importing.writer import protocols
from nsync.importing.writer.items import ImportedRse
from nsync.importing.writer.prefixes import ON_DEMAND, RsePrefixes, address_of, is_twin
from nsync.importing.writer.protocols import Protocols, by_server
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.foreign_storage import protocol_problem
from nsync.rucio_access.host import release
from nsync.rucio_access.host.naming_rules import is_valid
from nsync.rucio_access.tables import istape, rse_rows, subscriptions
from nsync.rucio_access.tables.rows import RSES
from nsync.rucio_access.tables.rse_names import FOREIGN, SOURCE
from nsync.rucio_access.tables.rse_rows import LocalRse, protocol_of
from nsync.rucio_bridge.capture import shared_rses
from nsync.rucio_bridge.storage import foreign_rses, offers, read_only
from nsync.store.sql import named_values

RECORDS = "records"
"""Names the source of all records, whatever files they were in."""

_ATTRIBUTES, _PROTOCOLS = "attributes of imported RSEs", "protocols of imported RSEs"


class RseTaken(ConfigError):
    """Says that the name of an RSE stands for other storage."""


class PrefixTaken(ConfigError):
    """Says that a new address of an RSE overlaps those of another."""


class RseWriter:
    """Writes the RSEs of one source within one transaction."""

    def __init__(self, tx: RucioTransaction, source: str) -> None:
        self._tx, self._source = tx, source
        self._stored = {kind: _read_stated(tx, kind) for kind in (_ATTRIBUTES, _PROTOCOLS)}
        self._stated = {kind: dict(by_id) for kind, by_id in self._stored.items()}
        """The attributes and protocols that the sources stated last, by the id of the RSE. An older
        release has stored none. Then each value that differs may have been set by hand."""

    def write(self, rses: Sequence[ImportedRse]) -> None:
        """Makes or changes `rses`. Raises ConfigError if one does not fit, RseTaken and
        PrefixTaken."""
        tx = self._tx
        for rse in rses:
            _check(rse.name, rse.protocols)
            local = _own_rse(tx, self._source, rse.name)
            rows = rse_rows.protocol_rows(tx.session, [local.id])[local.id]
            current = by_server(map(protocol_of, rows))
            target = self._merged_protocols(rse, local, rows)

            present = rse_rows.foreign_entry(local, ()).attributes
            stated = dict(rse_rows.shared_attributes({**dict(rse.attributes), "OpenData": "True"}))
            by_hand = _changed_by_hand(self._stated[_ATTRIBUTES].get(local.id, {}), dict(present))
            self._stated[_ATTRIBUTES][local.id] = stated
            attributes = rse_rows.shared_attributes({**stated, **by_hand})

            if present != attributes or current != target:
                changed = storage.in_order(new for server, new in target.items() if new != current.get(server))
                with protocols.keeping_rows(tx.session, local.id, current, target):
                    foreign_rses.write(tx.session, local.fact, RseEntry(changed, attributes), local)
            tx.rows.forget_rses()
            if not rows:
                _require_harmless(tx, rse.name, local.id)

    def _merged_protocols(self, rse: ImportedRse, local: LocalRse, rows: Sequence[Any]) -> Protocols:
        """Returns the protocols that an RSE gets, and notes those that the source states."""
        current, wanted = by_server(map(protocol_of, rows)), by_server(release.as_stored(rse.protocols))
        known = self._stated_protocols(local.id)
        stated = protocols.presumably_stated(rows, wanted) if known is None else known
        target = protocols.merged(stated, current, wanted)
        if self._source == RECORDS:
            _require_same_folder(rse.name, known or {}, current, wanted)
            _require_free(self._tx, rse.name, [new for server, new in target.items() if server not in current])
        self._stated[_PROTOCOLS][local.id] = [list(protocol) for protocol in storage.in_order(wanted.values())]
        return target

    def _stated_protocols(self, rse_id: str) -> Optional[Protocols]:
        stated = self._stated[_PROTOCOLS].get(rse_id)
        return None if stated is None else by_server(StorageProtocol(*values) for values in stated)

    def before_moving(self, rse_id: str, present: Sequence[StorageProtocol]) -> list[StorageProtocol]:
        """Returns the protocols of an RSE with the prefixes that the source has stated, or nothing
        if nobody has changed one."""
        stated, current = self._stated_protocols(rse_id) or {}, by_server(present)
        former = [one._replace(prefix=stated.get(server, one).prefix) for server, one in current.items()]
        return [] if former == list(current.values()) else former

    def store_stated(self) -> None:
        """Stores what the source has stated. Call it just before the commit."""
        for kind, by_id in self._stated.items():
            if by_id != self._stored[kind]:
                named_values.write(self._tx.connection, kind, json.dumps(by_id).encode())

    def protocol_warnings(self, names: Collection[str]) -> Iterator[str]:
        """Yields a warning for each of these RSEs whose protocols are not those of its source, and
        for each RSE that one of the source's overlaps."""
        prefixes, imported = RsePrefixes.read(self._tx.rows), {}
        for name in sorted(names):
            rse = self._tx.rows.rse_of(Rse(self._tx.me.name, name))
            if rse is None or SOURCE not in rse.attributes:
                continue
            imported[name] = prefixes.protocols[rse.name]
            stated = self._stated_protocols(rse.id)
            if stated is not None and (changes := list(protocols.differences(stated, by_server(imported[name])))):
                yield (
                    f"the protocols of the RSE {name} differ here from those at the source, and are left as they are: "
                    f"{'; '.join(changes)}"
                )
        yield from (overlap.text for overlap in prefixes.overlaps(imported))


def _read_stated(tx: RucioTransaction, kind: str) -> dict[str, Any]:
    return dict(json.loads(named_values.read(tx.connection, kind) or b"{}"))


def _require_same_folder(name: str, stated: Protocols, current: Protocols, wanted: Protocols) -> None:
    """Raises RseTaken unless the `wanted` addresses are those of the folder that an RSE has. One
    address that it has shows that, and none may move or go."""
    had = {**current, **stated}
    addresses = set(map(address_of, (*current.values(), *stated.values())))
    same = {server for server, protocol in wanted.items() if address_of(protocol) in addresses}
    lost = (had.keys() & wanted.keys() if same else had.keys()) - same
    if not name.endswith(ON_DEMAND):  # a tape has the addresses that are left to its twin
        lost |= (stated.keys() & current.keys()) - wanted.keys()
    if lost:
        # An RSE has only one folder at each server.
        hint = "; if that address has the same files, give it with --storage too" if lost.isdisjoint(wanted) else ""
        raise RseTaken(
            f"the RSE {name} has {' and '.join(address_of(had[server]) for server in sorted(lost))}, and its files"
            f" would lose that address{hint}"
        )


def _require_free(tx: RucioTransaction, name: str, added: Sequence[StorageProtocol]) -> None:
    """Raises PrefixTaken if one of the protocols that an RSE gains overlaps another RSE."""
    if not added:
        return
    prefixes = RsePrefixes.read(tx.rows)
    at_twin = {address_of(one) for other, its in prefixes.protocols.items() if is_twin(name, other) for one in its}
    for overlap in prefixes.overlaps({name: [protocol for protocol in added if address_of(protocol) not in at_twin]}):
        if not overlap.is_allowed:
            raise PrefixTaken(f"the RSE {name} cannot have this folder. With it, {overlap.text}")


def _require_harmless(tx: RucioTransaction, name: str, rse_id: str) -> None:
    """Raises ConfigError if a new RSE would break a subscription. Rucio would not make the missing
    rules later."""
    if broken := subscriptions.broken_by(tx.session, [rse_id]):
        effect = broken[0].harms[0].effect.value
        raise ConfigError(
            f"the RSE {name} is not made: it is read-only, and {broken[0]} would select it, so that {effect}. To"
            f" correct the subscription, run: {broken[0].command}"
        )


def sharing_warnings(tx: RucioTransaction, names: Collection[str], expression: str) -> Iterator[str]:
    """Yields a warning for each of these RSEs that is not shared. It decides as the node does,
    which may not have seen them yet. `expression` is `[nsync] rse_expression`."""
    try:
        selected = {name: rse_id for rse_id, name in shared_rses.selected(tx.session, expression).items()}
    except ConfigError as error:
        yield str(error)
        return
    rse_ids = [selected[name] for name in names if name in selected]
    offer_of = offers.inspect(tx.rows, rse_ids, offers.stored(tx.connection))
    for name in sorted(names):
        if name in selected:
            why = offer_of[selected[name]].reason
        else:
            why = f"to share it, set 'rse_expression = ({expression})|{name}' in [nsync], and restart the node"
        if why is not None:
            yield f"the RSE {name} is not shared, so others cannot read its files; {why}"


def subscription_warnings(tx: RucioTransaction, names: Collection[str]) -> list[str]:
    """Returns a warning for each subscription that one of these RSEs breaks, as it is read-only."""
    rse_ids = [rse_id for rse_id, name in read_only.names(tx.connection).items() if name in names]
    return [broken.problem_with_command for broken in subscriptions.broken_by(tx.session, rse_ids)]


def tape_warnings(tx: RucioTransaction, names: Collection[str]) -> Iterator[str]:
    """Yields a warning for each of these RSEs that is a tape without `istape`. The import does not
    set that, since it changes what expressions select, here and at all members."""
    for name in sorted(names):
        rse = tx.rows.rse_of(Rse(tx.me.name, name))
        if rse is not None and storage.TAPE in rse.columns and istape.KEY not in rse.attributes:
            yield (
                f"the RSE {name} is a tape, but Rucio's client reads from it unless it has istape=True. That attribute"
                f" is shared, and RSE expressions select by it; to set it, run"
                f" '{release.set_command('rse attribute')} {name} --key istape --value True'"
            )


def _changed_by_hand(stated: Mapping[str, str], current: Mapping[str, str]) -> dict[str, Optional[str]]:
    """Returns the attributes that are not as the import has left them; None for a deleted one."""
    downtime, _ = storage.DOWN  # `foreign_rses` itself keeps an RSE closed that was closed by hand
    keys = {*stated, *current} - {downtime}
    return {key: current.get(key) for key in keys if current.get(key) != stated.get(key)}


def _check(name: str, wanted: Sequence[StorageProtocol]) -> None:
    """Raises ConfigError unless this Rucio can have an RSE with this name and these protocols."""
    if not is_valid("rse", name):
        raise ConfigError(f"this Rucio's schema does not allow {name!r} as the name of an RSE; choose another one")
    for protocol in wanted:
        if (problem := protocol_problem(protocol)) is not None:
            raise ConfigError(f"RSE {name} {problem}; import the replicas of another RSE")
    if len(by_server(wanted)) < len(wanted):
        raise ConfigError(f"RSE {name} would have two protocols with the same scheme, host and port; use two RSEs")


def _own_rse(tx: RucioTransaction, source: str, name: str) -> LocalRse:
    """Returns the RSE of this source with this name, and makes it if there is none."""
    rse_id = tx.session.execute(select(RSES.c.id).where(RSES.c.rse == name)).scalar()
    if rse_id is None:
        rse_id = add_rse(name, **foreign_rses.READ_ONLY, session=tx.session)
        add_rse_attribute(rse_id, SOURCE, source_mark(source), session=tx.session)
        add_rse_attribute(rse_id, FOREIGN, True, session=tx.session)
    local = tx.rows.rses([rse_id])[rse_id]
    if local.deleted:
        raise ConfigError(f"RSE {name} was deleted here, and Rucio keeps its name; choose another one")
    if local.attributes.get(SOURCE) != source_mark(source) or local.deterministic:
        raise RseTaken(f"RSE {name} exists here, and no import of {source} has made it; choose another name")
    return local


def source_mark(source: str) -> str:
    """Returns the value of the attribute. Rucio would read a name like `1` as true."""
    return f"import {source}"[:255]
