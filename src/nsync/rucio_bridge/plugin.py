"""Provides Rucio's metadata plugin NSYNC, which tells stock clients where a shared DID comes from
(`rucio did metadata list --plugin NSYNC`).

  [metadata]
  plugins = rucio.core.did_meta_plugins.json_meta.JSONDidMeta,nsync.rucio_bridge.plugin.NsyncDidMeta

It runs in Rucio's server and has only Rucio's session. The charter by which it reads the database
is stored there. It only reads: its answers are derived, so nobody can set, delete or search them.
It says nothing about a DID that is not shared.

Rucio imports this module while it is being imported itself. So from Rucio's core only the interface
of plugins may be imported here.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NoReturn, Optional

from rucio.common.exception import InvalidMetadata
from rucio.core.did_meta_plugins.did_meta_plugin_interface import DidMetaPlugin
from sqlalchemy import Connection

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace.keys import Did, fact_of
from nsync.rucio_bridge import parked
from nsync.rucio_bridge.host.engine import searching_schema
from nsync.rucio_bridge.tables import scope_names
from nsync.store import documents, migrations
from nsync.store.transaction import Transaction

if TYPE_CHECKING:
    from rucio.common.types import InternalScope
    from sqlalchemy.orm import Session

NAME = "NSYNC"


class NsyncDidMeta(DidMetaPlugin):  # type: ignore[misc]  # Rucio's classes are untyped
    """Tells what nsync knows about a DID. Its keys begin with `nsync_`, so they hide no key of
    another plugin."""

    def __init__(self) -> None:
        super().__init__()
        self._plugin_name = NAME

    def get_metadata(self, scope: InternalScope, name: str, *, session: Optional[Session] = None) -> dict[str, Any]:
        """Returns origin, home, version and conflicts of a shared DID, and why it is parked.
        Returns nothing for another DID."""
        assert session is not None, "Rucio's core passes its session"
        with searching_schema(session.connection()):
            return provenance(session.connection(), Did(str(scope.external), name))

    def set_metadata(
        self,
        scope: InternalScope,
        name: str,
        key: str,
        value: str,
        recursive: bool = False,
        *,
        session: Optional[Session] = None,
    ) -> None:
        _refuse(f"{key} of {scope}:{name} cannot be set")

    def set_metadata_bulk(
        self,
        scope: InternalScope,
        name: str,
        metadata: dict[str, Any],
        recursive: bool = False,
        *,
        session: Optional[Session] = None,
    ) -> None:
        _refuse(f"{', '.join(sorted(metadata))} of {scope}:{name} cannot be set")

    def delete_metadata(self, scope: InternalScope, name: str, key: str, *, session: Optional[Session] = None) -> None:
        _refuse(f"{key} of {scope}:{name} cannot be deleted")

    def list_dids(self, scope: InternalScope, filters: dict[str, Any], *_: Any, **__: Any) -> Iterator[Any]:
        _refuse(f"DIDs of {scope} cannot be searched by it")

    def manages_key(self, key: str, *, session: Optional[Session] = None) -> bool:
        """Returns False: clients ask this plugin by its name."""
        return False


def _refuse(what: str) -> NoReturn:
    raise InvalidMetadata(
        f"plugin {NAME} only shows values of the shared namespace: {what}. Metadata are set with Rucio's other plugins"
    )


def provenance(connection: Connection, did: Did) -> dict[str, Any]:
    """Returns what the plugin returns about `did`. Its scope has the name that it has in this
    Rucio."""
    if migrations.current(connection) != _revision():
        return {}
    charter = documents.in_effect(connection)
    if charter is None:
        return {}
    with scope_names.in_effect(connection):
        did = Did(scope_names.swapped(did.scope), did.name)
    state = Transaction(connection, charter).catalogue
    entry = state.entries([did]).get(did)
    reason = parked.reasons(connection, [did]).get(did)
    if not isinstance(entry, DidEntry) and reason is None:
        return {}
    home = state.charter.home(did.scope)
    conflicts = state.conflicts([did]).get(did, [])
    about = state.about([did])[did].slots
    newest = max(
        (slot for key, slots in about.items() if fact_of(key) == did for slot in slots),
        key=lambda slot: slot.order,
        default=None,
    )
    return {
        "nsync_origin": entry.origin if isinstance(entry, DidEntry) else None,
        "nsync_home": home.name if home is not None else None,
        "nsync_version": f"{state.charter.name_of(newest.dot.author)} {newest.dot.seq}" if newest is not None else None,
        "nsync_conflicts": len(conflicts),
        "nsync_conflict_rules": sorted({conflict.rule for conflict in conflicts}),
        "nsync_parked": reason,
    }


@lru_cache
def _revision() -> Optional[str]:
    return migrations.newest()
