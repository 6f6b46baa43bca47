"""Finds the subscriptions of this site that a read-only RSE breaks (R7.4).

Rucio's transmogrifier marks a DID as processed even if it could not make its rules. An ordinary
rule leaves read-only RSEs out. These do not, if their expression selects one:

    split_rule  the rule has          and the RSE                 effect
    no          "copies": "*"                                     NO_RULE
    no          ignore_availability   is a staging area           NO_RULE, unless it has a lifetime
    no          ignore_availability   is eligible                 STUCK
    no          ignore_availability   is the only tape            LOCKED, unless it has a lifetime
    yes         "copies": "*"         is not eligible             NO_RULE
    yes         "copies": "*" and     is eligible                 STUCK
                ignore_availability
    yes         ignore_availability,  is eligible                 FALLBACK
                or several copies

An RSE is *eligible* if it has the rule's weight, and the account is an administrator or has a quota
there. A rule that is chained by `exclude_site` counts as a split one.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Collection, Iterator, Sequence
from enum import Enum
from functools import cache
from typing import Any, NamedTuple, Optional

from rucio.common.exception import RucioException
from rucio.common.types import InternalAccount
from rucio.db.sqla import models
from rucio.db.sqla.constants import RSEType, SubscriptionState
from sqlalchemy import select
from sqlalchemy.exc import StatementError
from sqlalchemy.orm import Session

from nsync.errors import some_of
from nsync.rucio_access import failures
from nsync.rucio_access.host import late
from nsync.rucio_access.tables.lookup import utc_now
from nsync.rucio_access.tables.rse_expressions import RseColumns, RseExpressions
from nsync.rucio_access.tables.rse_names import only_own

_Rule = dict[str, Any]


class Effect(Enum):
    """Says what happens to the new DIDs of a broken subscription."""

    NO_RULE = "new DIDs get no working rule"
    STUCK = "new rules can get stuck there"
    LOCKED = "new rules are locked against deletion"
    FALLBACK = "new DIDs can miss a copy while an own RSE is down"


class Subscription(NamedTuple):
    """Holds an active subscription."""

    name: str
    account: InternalAccount
    is_split: bool
    rules: list[_Rule]


class Harm(NamedTuple):
    """Says what one RSE does to one rule of a subscription."""

    rse_id: str
    rse: str
    rule_index: int
    effect: Effect


class BrokenSubscription(NamedTuple):
    """Describes a subscription with all that read-only RSEs do to it."""

    subscription: Subscription
    harms: list[Harm]

    def __str__(self) -> str:
        return f"subscription {self.subscription.name} of {self.subscription.account.external}"

    @property
    def command(self) -> str:
        """Returns the command that corrects it. With an empty filter, Rucio keeps the old one."""
        name, account = self.subscription.name, self.subscription.account.external
        rules = [dict(rule) for rule in self.subscription.rules]
        for index in {harm.rule_index for harm in self.harms}:
            rules[index]["rse_expression"] = only_own(rules[index]["rse_expression"])
        options = ["--account", account, "--filter", "{}", "--rule", json.dumps(rules)]
        return shlex.join(["rucio", "subscription", "update", name, *options])

    @property
    def advice(self) -> str:
        """Says in words what `command` does."""
        expressions = {self.subscription.rules[harm.rule_index]["rse_expression"] for harm in self.harms}
        return f"Let it select {some_of(sorted(map(only_own, expressions)))}"

    @property
    def problem(self) -> str:
        """Describes it where the RSEs exist already, so that DIDs may have been missed."""
        rses = some_of(sorted({harm.rse for harm in self.harms}))
        return (
            f"{self} selects the read-only {rses}, so {self.harms[0].effect.value}. {self.advice}, and afterwards run"
            " 'rucio subscription touch DID' for each DID that has missed its rules"
        )

    @property
    def problem_with_command(self) -> str:
        """Returns both, for outputs that have no separate place for a command."""
        return f"{self.problem}. To correct the subscription, run: {self.command}"


def at_risk(session: Session) -> list[Subscription]:
    """Returns the active subscriptions of all VOs that a read-only RSE could break."""
    table = models.Subscription.__table__.c
    query = select(table.name, table.account, table.filter, table.replication_rules).where(
        table.state.in_([SubscriptionState.ACTIVE, SubscriptionState.UPDATED]),
        table.lifetime.is_(None) | (table.lifetime > utc_now()),
    )
    subscriptions = []
    for row in session.execute(query.order_by(table.name, table.account)):
        try:
            is_split, rules = bool(json.loads(row.filter).get("split_rule")), json.loads(row.replication_rules)
            if is_split or any(rule.get("copies") == "*" or rule.get("ignore_availability") for rule in rules):
                subscriptions.append(Subscription(row.name, row.account, is_split, rules))
        except (ValueError, TypeError, AttributeError):
            continue  # Rucio cannot read it either, so it makes no rule with or without the RSE
    return subscriptions


def broken_by(session: Session, rse_ids: Collection[str]) -> list[BrokenSubscription]:
    """Returns the subscriptions that these read-only RSEs break."""
    selection, broken = _Selection(session, rse_ids), []
    for subscription in at_risk(session) if rse_ids else ():
        try:
            with session.begin_nested():  # the database refuses some expressions, such as `latitude`
                harms = list(selection.harms(subscription))
        except (RucioException, StatementError, ValueError, TypeError, LookupError, AttributeError) as error:
            if failures.is_passing(error):
                raise
            continue  # Rucio's daemon fails in the same way
        if harms:
            broken.append(BrokenSubscription(subscription, harms))
    return broken


class _Selection:
    """Predicts which RSEs Rucio chooses for the rules of a subscription."""

    def __init__(self, session: Session, rse_ids: Collection[str]) -> None:
        self._session, self._rse_ids = session, set(rse_ids)
        self._select = cache(RseExpressions(session).select)
        self._eligible = cache(self._read_eligible)

    def harms(self, subscription: Subscription) -> Iterator[Harm]:
        for index, rule in enumerate(subscription.rules):
            if self._is_safe(subscription, rule):
                continue
            selected = self._select(rule["rse_expression"])
            read_only = [rse for rse in selected if rse["id"] in self._rse_ids]
            if not read_only:
                continue
            own = [
                rse
                for rse in self._select(only_own(rule["rse_expression"]))
                if rse["vo"] == subscription.account.vo and rse["id"] not in self._rse_ids
            ]
            if not own:  # such a rule cannot work without the read-only RSEs either
                continue
            for rse in sorted(read_only, key=lambda rse: rse["rse"]):
                if effect := self._effect(subscription, index, rse, own):
                    yield Harm(rse["id"], rse["rse"], index, effect)

    def _is_safe(self, subscription: Subscription, rule: _Rule) -> bool:
        """Tells whether the expression of a split rule need not be evaluated. A large site has
        hundreds of them with weights, which no read-only RSE has."""
        is_plain_split = subscription.is_split and rule["copies"] != "*" and not rule.get("chained_idx")
        return is_plain_split and not self._eligible_for(subscription, rule)

    def _effect(
        self, subscription: Subscription, index: int, rse: RseColumns, own: Sequence[RseColumns]
    ) -> Optional[Effect]:
        rule = subscription.rules[index]
        if rse["vo"] != subscription.account.vo:  # only the count for "*" includes other VOs
            return Effect.NO_RULE if rule["copies"] == "*" else None
        if rule.get("chained_idx"):
            if rule.get("algorithm") != "exclude_site":  # no other one chooses by the expression
                return None
            # Rucio takes the account and the weight of an earlier rule.
            earlier_rules = subscription.rules[:index]
            is_eligible = any(rse["id"] in self._eligible_for(subscription, earlier) for earlier in earlier_rules)
            return _effect_if_split(rule, is_eligible, rse)
        is_eligible = rse["id"] in self._eligible_for(subscription, rule)
        if subscription.is_split:
            return _effect_if_split(rule, is_eligible, rse)
        return _effect_if_whole(rule, is_eligible, rse, own)

    def _eligible_for(self, subscription: Subscription, rule: _Rule) -> set[str]:
        account = rule.get("account", subscription.account.external)
        return self._eligible(account, subscription.account.vo, rule.get("weight"))

    def _read_eligible(self, name: str, vo: str, weight: Optional[str]) -> set[str]:
        """Returns the ids of the read-only RSEs that are eligible for an account and a weight."""
        session, account, eligible = self._session, InternalAccount(name, vo=vo), set(self._rse_ids)
        if weight is not None:
            attribute = models.RSEAttrAssociation
            eligible &= set(session.scalars(select(attribute.rse_id).where(attribute.key == weight)))
        if not late.account.has_account_attribute(account, "admin", session=session):
            limit = models.AccountLimit
            eligible &= set(session.scalars(select(limit.rse_id).where(limit.account == account, limit.bytes != 0)))
        return eligible


def _effect_if_split(rule: _Rule, is_eligible: bool, rse: RseColumns) -> Optional[Effect]:
    if rule["copies"] == "*":
        if not is_eligible:
            return Effect.NO_RULE
        is_refused = rse["staging_area"] and rule.get("lifetime") is None  # the other RSEs still get their rules
        return Effect.STUCK if rule.get("ignore_availability") and not is_refused else None
    if is_eligible and (rule.get("ignore_availability") or int(rule["copies"]) > 1):
        return Effect.FALLBACK
    return None


def _effect_if_whole(rule: _Rule, is_eligible: bool, rse: RseColumns, own: Sequence[RseColumns]) -> Optional[Effect]:
    if rule["copies"] == "*":
        return Effect.NO_RULE
    if not rule.get("ignore_availability"):
        return None
    is_for_ever = rule.get("lifetime") is None
    if is_for_ever and rse["staging_area"]:
        return Effect.NO_RULE
    if is_eligible:
        return Effect.STUCK
    is_locked_anyway = rule.get("locked") == "True" or any(other["rse_type"] == RSEType.TAPE for other in own)
    if is_for_ever and rse["rse_type"] == RSEType.TAPE and not is_locked_anyway:
        return Effect.LOCKED
    return None
