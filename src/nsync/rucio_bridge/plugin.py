"""Provides Rucio's metadata plugin NSYNC, which tells stock clients where a shared DID comes from
(`rucio did metadata list --plugin NSYNC`).

  [metadata]
  plugins = rucio.core.did_meta_plugins.json_meta.JSONDidMeta,nsync.rucio_bridge.plugin.NsyncDidMeta

It runs in Rucio's server and has only Rucio's session. The charter by which it reads the database
is stored there. It only reads: its answers are derived, so nobody can set, delete or search them.
It says nothing about a DID that is not shared.

Each server and daemon of Rucio imports this module while it is being imported itself, and does not
start after an error. So from Rucio only the interface of plugins is imported here, and the rest of
nsync at the first question.
"""

from __future__ import annotations

import logging
import traceback
from collections.abc import Iterator
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, NoReturn, Optional

from rucio.common.exception import InvalidMetadata
from rucio.core.did_meta_plugins.did_meta_plugin_interface import DidMetaPlugin
from sqlalchemy.exc import OperationalError

if TYPE_CHECKING:
    from rucio.common.types import InternalScope
    from sqlalchemy.orm import Session

LOG = logging.getLogger(__name__)

NAME = "NSYNC"


class NsyncDidMeta(DidMetaPlugin):  # type: ignore[misc]  # Rucio's classes are untyped
    """Tells what nsync knows about a DID. Its keys begin with `nsync_`, so they hide no key of
    another plugin."""

    def __init__(self) -> None:
        super().__init__()
        self._plugin_name = NAME

    def get_metadata(self, scope: InternalScope, name: str, *, session: Optional[Session] = None) -> dict[str, Any]:
        """Returns origin, home, version and conflicts of a shared DID, and why it is parked.
        Returns nothing for another DID. If nsync is broken, `nsync_error` says so: Rucio asks all
        plugins at once, and the answers of the others must not be lost."""
        assert session is not None, "Rucio's core passes its session"
        connection = session.connection()
        # After an error, PostgreSQL lets Rucio's transaction go on only from a savepoint.
        savepoint = connection.begin_nested() if connection.dialect.name == "postgresql" else nullcontext()
        try:
            with savepoint:
                from nsync.rucio_bridge.readers import plugin_answers

                return plugin_answers.about(connection, str(scope.external), name)
        except OperationalError:
            raise  # an outage, which Rucio reports
        except Exception as cause:
            # With `exception`, Python 3.15 would import a broken package again, and raise.
            frames = "".join(traceback.format_tb(cause.__traceback__))
            LOG.error("the plugin %s cannot answer; run 'nsync doctor': %r\n%s", NAME, cause, frames)
            return {"nsync_error": "nsync cannot answer here; the log of this server says why"}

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


# Each server and daemon of Rucio makes an instance of this class when it starts. If a later Rucio
# gave its plugins one more abstract method, none of them would start any more, because of a plugin
# that only shows values. So the class counts as complete. Rucio's own interface is not changed.
NsyncDidMeta.__abstractmethods__ = frozenset()


def _refuse(what: str) -> NoReturn:
    raise InvalidMetadata(
        f"plugin {NAME} only shows values of the shared namespace: {what}. Metadata are set with Rucio's other plugins"
    )
