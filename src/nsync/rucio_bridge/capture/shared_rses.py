"""Finds the shared RSEs: only their replicas enter the namespace (R7.2).

An operator selects them by an expression. It is evaluated when a node starts, and when Rucio's rows
about RSEs have changed. The result is stored in `nsync_lent`, so that a drain does not need to look
at all RSEs. When it changes, an audit reads the replicas at the RSEs that came or went, and
publishes or withdraws them part by part. An RSE that others could not show as this Rucio does is
not shared, although it is selected (`storage.offers`).
"""

from __future__ import annotations

import logging
import re
from collections import defaultdict
from collections.abc import Collection, Mapping
from difflib import SequenceMatcher
from functools import lru_cache, partial
from importlib.util import find_spec, module_from_spec
from typing import Any, NamedTuple, Optional

from dogpile.cache.region import make_region
from rucio.common.exception import InvalidRSEExpression, RucioException
from rucio.core.rse import get_rse_attribute
from rucio.db.sqla import models
from sqlalchemy import Connection, delete, false, insert, select
from sqlalchemy.orm import Session

from nsync.errors import ConfigError
from nsync.rucio_access.host.naming_rules import is_valid
from nsync.rucio_access.tables.rows import RSES, Rows
from nsync.rucio_access.tables.rse_names import FORMER, ORIGIN
from nsync.rucio_bridge.capture import audit
from nsync.rucio_bridge.capture.captured_tables import RSE
from nsync.rucio_bridge.storage import offers
from nsync.rucio_bridge.storage.offers import Offer
from nsync.store import schema
from nsync.store.sql import direct
from nsync.store.sql.watch import BY_KEY

LOG = logging.getLogger(__name__)

NAME_CHARS_MAX = 235
"""How long the name of a shared RSE can be. Rucio holds 255 characters, and other instances
put the name of this one and a `_` before it."""
_ATTRIBUTES = models.RSEAttrAssociation.__table__
_NONE_SELECTED = "empty set"
"""What Rucio's parser says about a correct expression that selects nothing."""
_TERM = re.compile(r"(?<![\w.<>=-])([\w.-]+)(?:=([\w-]+))?(?![\w.<>=-])")
"""KEY=VALUE in an expression, or KEY for KEY=True."""
_EXCLUDED = re.compile(r"\\(?:\([^)]*\)|[^|&\\]*)")
_NO = ("false", "no", "n", "0", "off", "none")
_ALIKE = 0.85
"""From which likeness (difflib) a key is a slip of another: one letter of `OpenData`."""

_RSE_CHANGED = select(schema.outbox.c.id).where(schema.outbox.c.kind == RSE).limit(1).suffix_with(BY_KEY)


def request_renewal(connection: Connection) -> None:
    """Lets the next drain evaluate the expression first: a row of the outbox says that RSEs have
    changed, and names none."""
    connection.execute(insert(schema.outbox).values(kind=RSE))


def is_renewal_requested(connection: Connection) -> bool:
    """Tells whether RSEs have changed since the last drain."""
    return direct.first(connection, _RSE_CHANGED) is not None


def renew(rows: Rows, expression: str) -> Optional[str]:
    """Evaluates the operator's expression, and requests an audit of the RSEs that it selects now
    and did not before, or no longer.

    Returns what is wrong with the expression or with an RSE that it selects, or None. If Rucio does
    not understand the expression, the shared RSEs stay the same.
    """
    try:
        chosen = selected(rows.session, expression)
    except ConfigError as error:
        unshared = {id_ for id_, offer in offers.stored(rows.session.connection()).items() if offer.reason}
        _share(rows, (rows.shared_rse_ids() | unshared) & _existing(rows.session))
        return str(error)
    _share(rows, {rse_id for rse_id, name in chosen.items() if _is_nameable(name)})
    wrong = misnamed(chosen) if chosen else "selects no RSE, so no replica is shared"
    return wrong and f"[nsync] rse_expression = {expression} {wrong}"


def _share(rows: Rows, wanted: Collection[str]) -> None:
    """Shares those of the `wanted` RSEs that allow it, and lets the drain publish what has
    changed."""
    session, before, kept = rows.session, offers.stored(rows.session.connection()), rows.shared_rse_ids()
    known = {*before, *kept}
    now = {id_: Offer(rse.name) for id_, rse in rows.rses(known).items() if id_ in known}
    now |= offers.inspect(rows, wanted, before)
    shared = {rse_id for rse_id, offer in now.items() if offer.is_shared}
    came, gone = sorted(shared - kept), sorted(kept - shared)
    if now != before or came or gone:
        offers.store(session.connection(), now)
        _publish_changes(session.connection(), kept, before, now)
    for rse_id, offer in now.items():
        if offer.reason is not None and offer != before.get(rse_id):
            LOG.warning("RSE %s is not shared: %s", offer.name, offer.reason)
    if came:
        session.execute(insert(schema.lent), [{"rse_id": rse_id} for rse_id in came])
        LOG.info("these RSEs are shared from now on, and their replicas are published: %s", _names(session, came))
    if gone:
        session.execute(delete(schema.lent).where(schema.lent.c.rse_id.in_(gone)))
        LOG.warning(
            "these RSEs are not shared any more, and their replicas leave the shared namespace: %s",
            _names(session, gone),
        )
    if came or gone:
        audit.request_for_rses(session.connection(), came + gone)


def _publish_changes(
    connection: Connection, kept: Collection[str], before: Mapping[str, Offer], now: Mapping[str, Offer]
) -> None:
    """Names the changed RSEs in the outbox, and requests an audit if replicas have other addresses.
    An RSE that was shared and has no record was published by nsync 0.2.0."""
    changed = [rse_id for rse_id in sorted(now) if now[rse_id] != before.get(rse_id, now[rse_id])]
    former = [FORMER + was.name for rse_id, was in before.items() if was.name != now.get(rse_id, Offer("")).name]
    if changed or former:
        connection.execute(insert(schema.outbox), [{"kind": RSE, "a": rse_id} for rse_id in (*changed, *former)])
    moved = (before[id_].paths != now[id_].paths for id_ in kept if id_ in now and now[id_].is_shared)
    if former or not before.keys() >= set(kept) or any(moved):
        audit.request(connection, audit.MOVED)


def selected(session: Session, expression: str) -> dict[str, str]:
    """Returns the ids and names of this instance's RSEs that the expression selects. Raises
    ConfigError if Rucio does not understand it."""
    foreign = set(session.execute(select(_ATTRIBUTES.c.rse_id).where(_ATTRIBUTES.c.key == ORIGIN)).scalars())
    return {rse_id: name for rse_id, name in matching(session, expression).items() if rse_id not in foreign}


def matching(session: Session, expression: str) -> dict[str, str]:
    """Returns the same with the foreign RSEs."""
    try:
        found = _parser().parse_expression(expression, session=session)
    except (RucioException, TypeError, ValueError) as error:
        if isinstance(error, InvalidRSEExpression) and _NONE_SELECTED in str(error):
            return {}
        raise ConfigError(
            f"[nsync] rse_expression = {expression} is not a valid RSE expression, so the shared RSEs stay the same:"
            f" {' '.join(map(str, error.args))}"
        ) from error
    return {str(rse["id"]): str(rse["rse"]) for rse in found}


def misnamed(chosen: Mapping[str, str]) -> Optional[str]:
    """Says which of the selected RSEs are not shared, because of their names; None if all are."""
    names = sorted(name for name in chosen.values() if not _is_nameable(name))
    if not names:
        return None
    return (
        f"selects {', '.join(map(repr, names))}; Rucio's schema does not allow this name, or it has more than"
        f" {NAME_CHARS_MAX} characters, so the replicas there are not shared; rename it: 'rucio rse update RSE --key"
        " name --value NEW'"
    )


class MistypedAttribute(NamedTuple):
    """Describes an attribute that looks like one in the expression, and does not match it."""

    rse: str
    key: str
    value: str
    wanted_key: str
    wanted_value: str

    def __str__(self) -> str:
        return (
            f"RSE {self.rse} is not shared: it has the attribute {self.key}={self.value}, and only"
            f" {self.wanted_key}={self.wanted_value} shares it (if that is not wanted, remove the attribute)"
        )

    @property
    def fix(self) -> str:
        """Returns the command that shares the RSE."""
        return f"rucio rse attribute set {self.rse} --key {self.wanted_key} --value {self.wanted_value}"


def how_to_share(rse: str, expression: str) -> str:
    """Returns the command that gives an RSE the first attribute for which the expression asks."""
    key, value = next(iter(_TERM.findall(_EXCLUDED.sub("", expression))), ("OpenData", ""))
    return f"rucio rse attribute set {rse} --key {key} --value {value or 'True'}"


def mistyped(session: Session, expression: str) -> list[MistypedAttribute]:
    """Returns the attributes by which somebody has probably tried to share an RSE that is not
    shared.

    They are not taken for what they mean: Rucio's open-data listing would not show such an RSE.
    """
    own: dict[str, dict[str, str]] = defaultdict(dict)
    query = select(RSES.c.rse, _ATTRIBUTES.c.key, _ATTRIBUTES.c.value).join(RSES, RSES.c.id == _ATTRIBUTES.c.rse_id)
    for rse, key, value in session.execute(query.where(RSES.c.deleted == false())):
        if key != rse:  # Rucio gives each RSE its name as an attribute
            own[rse][key] = str(value)
    found = [
        MistypedAttribute(rse, key, value, wanted_key, wanted or "True")
        for wanted_key, wanted in dict.fromkeys(_TERM.findall(_EXCLUDED.sub("", expression)))
        for rse, its in sorted(own.items())
        if ORIGIN not in its and its.get(wanted_key, "").lower() not in _NO
        for key, value in its.items()
        if _is_meant_as(key, wanted_key) and _is_near_miss(value, wanted or "True", key == wanted_key)
    ]
    try:
        shared = set(selected(session, expression).values()) if found else set()
    except ConfigError:  # another check names that
        return []
    return [attribute for attribute in found if attribute.rse not in shared]


@lru_cache(maxsize=4096)
def _is_meant_as(key: str, wanted: str) -> bool:
    """Tells whether two keys differ only in case, in punctuation, or by a slip in a letter."""
    one, other = (re.sub(r"[\W_]", "", text).lower() for text in (key, wanted))
    return re.findall(r"\d", one) == re.findall(r"\d", other) and SequenceMatcher(None, one, other).ratio() >= _ALIKE


def _is_near_miss(value: str, wanted: str, has_right_key: bool) -> bool:
    plain = value.strip("'\" ").lower()
    if wanted.lower() == "true":
        return plain not in _NO and not (has_right_key and value == "True")
    return plain == wanted.lower() and not (has_right_key and value == wanted)


def _existing(session: Session) -> set[str]:
    return set(session.execute(select(RSES.c.id).where(RSES.c.deleted == false())).scalars())


def _is_nameable(name: str) -> bool:
    return len(name) <= NAME_CHARS_MAX and is_valid("rse", name)


@lru_cache
def _parser() -> Any:
    """Returns Rucio's parser of expressions as a separate module, without the cache that all
    processes of Rucio share.

    An answer in that cache may be ten minutes old, and Rucio would use what nsync stores there.
    """
    spec = find_spec("rucio.core.rse_expression_parser")
    assert spec is not None and spec.loader is not None, "Rucio is installed"
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    vars(module).update(
        REGION=make_region().configure("dogpile.cache.null"),
        get_rse_attribute=partial(get_rse_attribute, use_cache=False),
    )
    return module


def _names(session: Session, ids: list[str]) -> str:
    return ", ".join(session.execute(select(RSES.c.rse).where(RSES.c.id.in_(ids)).order_by(RSES.c.rse)).scalars())
