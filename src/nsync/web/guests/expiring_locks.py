"""Refuses a guest's request that would put files under a rule which will end, where the removal of
that rule would be refused (R9.8).

A rule comes to a file in three ways: it is made for the file, it is made with a collection, or the
file is attached below it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from typing import Any

from rucio.common.exception import AccessDenied, InvalidRSEExpression, UndefinedPolicy
from rucio.core.rse_expression_parser import parse_expression
from rucio.core.rule import get_scratch_policy
from sqlalchemy import Row

from nsync.core.namespace.keys import Did
from nsync.errors import some_of
from nsync.rucio_access.tables import bystanders, lifetimes
from nsync.rucio_access.tables.lookup import look_up, names_of
from nsync.web.auth.rights import Call, DidName, any_is_published, with_ancestors
from nsync.web.guests.quota import COMMENT
from nsync.web.guests.taking_back import others_rely_on, without_lasting_copy


def check_rule(call: Call, rule: Mapping[str, Any], dids: Collection[DidName], did_expires: bool = False) -> None:
    """Admits a new rule for `dids`, or for a new collection of them."""
    session, lifetime = call.rights.session, rule.get("lifetime")
    rses = parse_expression(rule["rse_expression"], session=session)
    with suppress(UndefinedPolicy):  # that of ATLAS gives each rule at a scratch disk a lifetime
        lifetime = get_scratch_policy(call.rights.guest.account, rses, lifetime, session=session)
    if did_expires or lifetime is not None:
        _check(call, dids, {rse["id"] for rse in rses})


def check_attaching(call: Call, parent: DidName, children: Collection[DidName]) -> None:
    """Admits new content, if a rule on the collection or above it will end, whoever owns it."""
    _check(call, children, _rses_of(call, [rule for rule in _rules_above(call, parent) if not rule.lasts]))


def check_ending(call: Call, did: DidName) -> None:
    """Admits the end of a DID, or of a rule on it. `taking_back` judges the locks that exist, and
    this those which Rucio's judge has still to make."""
    _check(call, [did], _rses_of(call, _rules_above(call, did)), only_unlocked=True)


def _rules_above(call: Call, did: DidName) -> list[Row[Any]]:
    above = [names_of(Did(*ancestor)) for ancestor in with_ancestors(call.rights.session, {did})]
    columns = f"r.rse_expression, {lifetimes.is_lasting_sql('r')} AS lasts"
    return list(look_up(call.rights.session, columns, "rules r", ("r.scope", "r.name"), above))


def _rses_of(call: Call, rules: Iterable[Row[Any]]) -> set[str]:
    rse_ids: set[str] = set()
    for expression in {rule.rse_expression for rule in rules}:
        with suppress(InvalidRSEExpression):  # it selects nothing now
            rse_ids.update(rse["id"] for rse in parse_expression(expression, session=call.rights.session))
    return rse_ids


def _check(call: Call, dids: Collection[DidName], rse_ids: Collection[str], only_unlocked: bool = False) -> None:
    """Raises AccessDenied if others rely on a file among or below `dids` that would be left without
    a copy, once it has had a lock at these RSEs."""
    if not rse_ids:
        return
    rights, session = call.rights, call.rights.session
    files = {DidName(*file.names) for file in bystanders.files_below(session, [Did(*did) for did in dids])}
    if only_unlocked:
        files -= without_lasting_copy(rights, files, "FALSE")
    at_stake = without_lasting_copy(rights, files, "coalesce(q.comments, '') <> :comment", rse_ids, comment=COMMENT)
    if not others_rely_on(rights, at_stake):
        return
    # Her rule replaces the one that the server has made, unless the file is published (`quota`).
    with_servers_rule = at_stake - without_lasting_copy(rights, at_stake, "TRUE", rse_ids)
    published = {file for file in with_servers_rule if any_is_published(session, with_ancestors(session, {file}))}
    if others_rely_on(rights, at_stake - published):
        raise AccessDenied(
            f"the last copy of {some_of(sorted(map(str, dids)))} would be deleted when the rule ends, but others rely"
            " on it: it is open data, or another account owns it or has a collection or rule for it. Give neither the"
            f" rule nor its collection a lifetime, or ask the operator of {rights.guest.host.me.name}"
        )
