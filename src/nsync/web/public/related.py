"""Describes the other records that a record names."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.records.relations import Relation
from nsync.store.records.documents import related_records
from nsync.web.public.addresses import canonical
from nsync.web.public.view import PublicView


def described(view: PublicView, did: Did, stated: Sequence[Relation]) -> list[dict[str, Any]]:
    """Returns each relation. Of a record that is not public it has only what the document says."""
    relations = list(related_records(view.session.connection(), view.charter, did, stated))
    dids = {record.did for _, record in relations if record is not None}
    shown = {}
    for scope in {other.scope for other in dids}:
        shown.update(view.visibility.above(scope, [other.name for other in dids if other.scope == scope]))
    found = []
    for relation, record in relations:
        said: dict[str, Any] = {"relation": relation.kind, "scope": None, "name": None, "url": None}
        said.update({key: getattr(relation, key) or None for key in ("title", "description", "recid", "doi")})
        if record is not None and record.did in shown and shown[record.did].state == fields.PUBLIC:
            said.update(
                view.named(record.did), url=canonical(view, {"scope": record.did.scope, "name": record.did.name})
            )
            said.update(title=record.title or said["title"], doi=record.doi or said["doi"])
        found.append(said)
    return found
