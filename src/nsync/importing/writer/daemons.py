"""Tells Rucio's daemons of an import as Rucio's own functions would: the messages for Hermes
(core/did.py), and what the configuration asks for when data are closed or become PUBLIC."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any

from rucio.common.config import config_get_bool
from rucio.common.exception import RucioException
from rucio.common.types import InternalAccount, InternalScope
from rucio.core.did import set_new_dids
from rucio.core.message import add_messages
from rucio.core.opendata import update_opendata_state
from rucio.db.sqla.constants import DIDType, OpenDataDIDState
from sqlalchemy.orm import Session

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Did
from nsync.rucio_bridge.tables.lookup import external, look_up, names_of

_CREATED = {fields.DATASET: "CREATE_DTS", fields.CONTAINER: "CREATE_CNT"}
_LINK = ("c.scope", "c.name", "c.child_scope", "c.child_name")


class DaemonMessages:
    """Writes messages within one transaction."""

    def __init__(self, session: Session, account: InternalAccount) -> None:
        self._session, self._by = session, {"account": account.external}

    def created(self, types: Mapping[Did, str]) -> None:
        """Announces those of the new DIDs that are collections."""
        more = {**self._by, "expired_at": None}
        self._add((_CREATED[kind], did, more) for did, kind in types.items() if kind in _CREATED)

    def erased(self, collections: Collection[Did]) -> None:
        self._add(("ERASE", did, self._by) for did in collections)

    def registered(self, links: Collection[Attachment]) -> None:
        """Announces new attachments to containers."""
        self._add(("REGISTER_CNT", did, {**self._by, **_child(*child)}) for did, _, *child in self._typed(links))

    def detaching(self, links: Collection[Attachment]) -> None:
        """Announces the end of attachments. Call it while they are there."""
        found: list[tuple[str, Did, Mapping[str, Any]]] = []
        for did, kind, scope, name, child_type in self._typed(links):
            if kind is DIDType.CONTAINER:
                found.append(("ERASE_CNT", did, _child(scope, name, child_type)))
            child = {"child_scope": scope, "child_name": name, "child_type": str(child_type)}
            found.append(("DETACH", did, {"did_type": str(kind), **child}))
        self._add(found)

    def reopened(self, collections: Collection[Did]) -> None:
        self._add(("OPEN", did, {}) for did in collections)

    def closed(self, collections: Collection[Did]) -> None:
        """Announces closed collections with their sizes. Subscriptions may match them again."""
        columns, names = "c.scope, c.name, c.bytes, c.length, c.events", list(map(names_of, collections))
        rows = list(look_up(self._session, columns, "dids c", _LINK[:2], names))
        sizes = ("bytes", "length", "events")
        self._add(("CLOSE", Did(external(row[0]), row[1]), dict(zip(sizes, row[2:]))) for row in rows)
        if rows and config_get_bool("subscriptions", "reevaluate_dids_at_close", False, False, session=self._session):
            dids = [{"scope": InternalScope(did.scope), "name": did.name} for did in collections]
            set_new_dids(dids, True, session=self._session)

    def published(self, dids: Collection[Did]) -> dict[Did, str]:
        """Makes the rules that `[opendata] rule_enable` asks for. Returns why Rucio has refused
        some."""
        refused = {}
        if dids and config_get_bool("opendata", "rule_enable", False, False, session=self._session):
            for did in dids:
                try:
                    with self._session.begin_nested():
                        at: dict[str, Any] = {"scope": InternalScope(did.scope), "name": did.name}
                        update_opendata_state(**at, state=OpenDataDIDState.PUBLIC, session=self._session)
                except RucioException as error:
                    refused[did] = " ".join(str(error).split())
        return refused

    def _typed(self, links: Collection[Attachment]) -> list[tuple[Did, DIDType, str, str, DIDType]]:
        names = [(*names_of(link.parent), *names_of(link.child)) for link in links]
        rows = look_up(self._session, f"{', '.join(_LINK)}, c.did_type, c.child_type", "contents c", _LINK, names)
        return [(Did(external(r[0]), r[1]), DIDType(r[4]), external(r[2]), r[3], DIDType(r[5])) for r in rows]

    def _add(self, events: Iterable[tuple[str, Did, Mapping[str, Any]]]) -> None:
        messages: list[Any] = [
            {"event_type": event, "payload": {"scope": did.scope, "name": did.name, **more}}
            for event, did, more in events
        ]
        if messages:
            add_messages(messages, session=self._session)


def _child(scope: str, name: str, child_type: DIDType) -> dict[str, str]:
    return {"childscope": scope, "childname": name, "childtype": child_type.name}
