"""Makes the RSEs that stand for the storage of a source. Like those of peers, they can only be
read, and each replica has its own path. An attribute follows the source, unless somebody has set,
changed or deleted it by hand."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Optional

from rucio.core.rse import add_rse, add_rse_attribute
from sqlalchemy import select

from nsync.core.catalogue.entries import RseEntry
from nsync.core.namespace import storage
from nsync.core.namespace.keys import Rse
from nsync.errors import ConfigError
from nsync.foreign_storage import protocol_problem
from nsync.importing.writer.items import ImportedRse
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host import release
from nsync.rucio_access.host.naming_rules import is_valid
from nsync.rucio_access.tables import istape, rse_rows, subscriptions
from nsync.rucio_access.tables.rows import RSES
from nsync.rucio_access.tables.rse_names import FOREIGN, SOURCE
from nsync.rucio_access.tables.rse_rows import LocalRse
from nsync.rucio_bridge.capture import shared_rses
from nsync.rucio_bridge.storage import foreign_rses, offers, read_only
from nsync.store.sql import named_values

_STATED = "attributes of imported RSEs"


class RseWriter:
    """Writes the RSEs of one source within one transaction."""

    def __init__(self, tx: RucioTransaction, source: str) -> None:
        self._tx, self._source = tx, source
        self._stored: dict[str, dict[str, str]] = json.loads(named_values.read(tx.connection, _STATED) or b"{}")
        self._stated = dict(self._stored)
        """The attributes that the sources stated last, by the id of the RSE. An older release has
        stored none. Then each attribute that differs may have been set by hand."""

    def write(self, rses: Sequence[ImportedRse]) -> None:
        """Makes or changes `rses`. Raises ConfigError if one does not fit, or is another's."""
        tx = self._tx
        for rse in rses:
            stated = dict(rse_rows.shared_attributes({**dict(rse.attributes), "OpenData": "True"}))
            protocols = storage.in_order(rse.protocols)
            _check(rse.name, protocols)
            local = _own_rse(tx, self._source, rse.name)
            current = rse_rows.foreign_entry(local, rse_rows.protocol_rows(tx.session, [local.id])[local.id])
            by_hand = _changed_by_hand(self._stated.get(local.id, {}), dict(current.attributes))
            self._stated[local.id] = stated
            attributes = rse_rows.shared_attributes({**stated, **by_hand})
            if current.attributes != attributes or not release.same_protocols(protocols, current.protocols):
                foreign_rses.write(tx.session, local.fact, RseEntry(protocols, attributes), local)
            tx.rows.forget_rses()

    def store_stated(self) -> None:
        """Stores what the source has stated. Call it just before the commit: from then on, a writer
        of release 0.4.0 or older waits for this transaction."""
        if self._stated != self._stored:
            named_values.write(self._tx.connection, _STATED, json.dumps(self._stated).encode())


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
            yield release.adapt_commands(
                f"the RSE {name} is a tape, but Rucio's client reads from it unless it has istape=True. That attribute"
                f" is shared, and RSE expressions select by it; to set it, run 'rucio rse attribute set {name} --key"
                " istape --value True'"
            )


def _changed_by_hand(stated: Mapping[str, str], current: Mapping[str, str]) -> dict[str, Optional[str]]:
    """Returns the attributes that are not as the import has left them; None for a deleted one."""
    downtime, _ = storage.DOWN  # `foreign_rses` itself keeps an RSE closed that was closed by hand
    keys = {*stated, *current} - {downtime}
    return {key: current.get(key) for key in keys if current.get(key) != stated.get(key)}


def _check(name: str, protocols: Sequence[storage.StorageProtocol]) -> None:
    """Raises ConfigError unless this Rucio can have an RSE with this name and these protocols."""
    if not is_valid("rse", name):
        raise ConfigError(f"this Rucio's schema does not allow {name!r} as the name of an RSE; choose another one")
    for protocol in protocols:
        if (problem := protocol_problem(protocol)) is not None:
            raise ConfigError(f"RSE {name} {problem}; import the replicas of another RSE")
    if len({(protocol.scheme, protocol.hostname, protocol.port) for protocol in protocols}) < len(protocols):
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
        raise ConfigError(f"RSE {name} exists here, and no import of {source} has made it; choose another name")
    return local


def source_mark(source: str) -> str:
    """Returns the value of the attribute. Rucio would read a name like `1` as true."""
    return f"import {source}"[:255]
