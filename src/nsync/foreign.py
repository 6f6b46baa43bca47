"""Checks and converts other members' data, for a program that writes them into a Rucio.

What a peer states is untrusted: it can name any class, path or host. These are the checks of
nsync's own node (R7.4, R7.6). They follow the release and the policy package of the installed
Rucio, so this module needs Rucio's server code and its rucio.cfg.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Optional

from sqlalchemy.orm import Session

from nsync.common.option_lists import list_items
from nsync.core.catalogue.entries import RseEntry
from nsync.rucio_access.foreign_storage import SiteStorage, is_path_below, protocol_problem
from nsync.rucio_access.host import release
from nsync.rucio_access.host.naming_rules import is_valid, name_problem
from nsync.rucio_access.host.release import keeps_record_ids, makes_eos_tokens
from nsync.rucio_access.listing_cache import forget_listing
from nsync.rucio_access.tables import istape, subscriptions
from nsync.rucio_access.tables.distances import connect_rses
from nsync.rucio_access.tables.istape import with_istape
from nsync.rucio_access.tables.metadata import columns_of, metadata_problem
from nsync.rucio_access.tables.new_hosts import end_vouching_at_new_host
from nsync.rucio_access.tables.rse_changes import foreign_columns, harmless_entry
from nsync.rucio_access.tables.rse_expressions import RseExpressions
from nsync.rucio_access.tables.rse_names import rse_name
from nsync.rucio_access.tables.rse_rows import SHARED_ATTRIBUTES, protocol_of

__all__ = [
    "SiteStorage",
    "columns_of",
    "connect_rses",
    "end_vouching_at_new_host",
    "foreign_columns",
    "forget_listing",
    "harmless_entry",
    "is_path_below",
    "is_valid",
    "keeps_record_ids",
    "list_items",
    "makes_eos_tokens",
    "metadata_problem",
    "name_problem",
    "protocol_columns",
    "protocol_of",
    "protocol_problem",
    "rse_attributes",
    "rse_name",
    "selected_rses",
    "subscription_problems",
    "uses_istape",
    "with_istape",
]


def rse_attributes(entry: RseEntry) -> dict[str, Optional[str]]:
    """Returns each RSE attribute that is taken from a peer, with its value or None. Other
    attributes would control the local Rucio, or its credentials."""
    stated = dict(entry.attributes)
    return {key: stated.get(key) for key in SHARED_ATTRIBUTES}


def protocol_columns(entry: RseEntry, is_nullable: bool) -> list[dict[str, Any]]:
    """Returns the protocols of a foreign RSE as read-only rows of `rse_protocols`, with the
    priorities that this release of Rucio needs.

    `is_nullable` says whether the priorities can be NULL in this database. In one that Rucio 38 has
    made they cannot, also after its migration.
    """
    off = release.off(is_nullable and not release.zero_is_off())
    rows = []
    for protocol in release.as_stored(entry.protocols):
        extended = {"web_service_path": protocol.web_service_path, "user": protocol.user}
        rows.append(
            {
                "scheme": protocol.scheme,
                "hostname": protocol.hostname,
                "port": protocol.port,
                "prefix": protocol.prefix,
                "impl": protocol.impl,
                "extended_attributes": {key: value for key, value in extended.items() if value is not None} or None,
                "read_lan": off if protocol.lan is None else protocol.lan,
                "read_wan": off if protocol.wan is None else protocol.wan,
                "third_party_copy_read": off if protocol.tpc is None else protocol.tpc,
                **dict.fromkeys(("write_lan", "write_wan", "delete_lan", "delete_wan", "third_party_copy_write"), off),
            }
        )
    return rows


def uses_istape(session: Session) -> bool:
    """Tells whether a local RSE has the attribute `istape`, or a subscription names it. Then
    `with_istape` may change what the RSE expressions of this site select."""
    return istape.is_used(session.connection())


def selected_rses(session: Session, expression: str) -> set[str]:
    """Returns the ids of the RSEs that an expression selects in this transaction. Rucio's cache is
    neither read nor filled. Raises Rucio's InvalidRSEExpression."""
    return {rse["id"] for rse in RseExpressions(session).select(expression)}


def subscription_problems(session: Session, rse_ids: Collection[str]) -> dict[str, str]:
    """Returns those of these read-only RSEs that break an active subscription. Each has a text that
    names one such subscription, and says how to correct it."""
    all_broken = subscriptions.broken_by(session, rse_ids)
    return {harm.rse_id: broken.problem_with_command for broken in all_broken for harm in broken.harms}
