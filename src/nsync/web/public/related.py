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
    """Describes the other records that the record `did` names. Of one that is not public it gives
    only what the document says."""
    relations = list(related_records(view.session.connection(), view.charter, did, stated))
    public = _public_among(view, {other.did for _, other in relations if other is not None})
    descriptions = []
    for relation, other in relations:
        description: dict[str, Any] = {"relation": relation.kind, "scope": None, "name": None, "url": None}
        for key in ("title", "description", "recid", "doi"):
            description[key] = getattr(relation, key) or None
        if other is not None and other.did in public:
            description.update(view.named(other.did))
            description["url"] = canonical(view, {"scope": other.did.scope, "name": other.did.name})
            description["title"] = other.title or description["title"]
            description["doi"] = other.doi or description["doi"]
        descriptions.append(description)
    return descriptions


def _public_among(view: PublicView, dids: set[Did]) -> set[Did]:
    """Returns those of `dids` that are PUBLIC, with one query for each scope."""
    located = {}
    for scope in {did.scope for did in dids}:
        located.update(view.visibility.above(scope, [did.name for did in dids if did.scope == scope]))
    return {did for did in located if located[did].state == fields.PUBLIC}
