"""Decides what a user of another instance may see and do here (R9.2).

    see     what everybody in the federation may see, what users of the same instance have
            made here, and what a grant with `query` covers
    review  the drafts among the last two, but not those that are only shared
    do      what this organisation has granted to the user's instance, in its own scopes only

Use `Rights` in the transaction that reads or writes, so that a revoked grant is never used. A
grant ends at its time, also if the node is down and has not revoked it.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import groupby
from typing import Any, NamedTuple, Optional

import flask
from more_itertools import chunked
from rucio.common.exception import (
    AccessDenied,
    DataIdentifierNotFound,
    InvalidObject,
    InvalidRSEExpression,
    RSENotFound,
    RucioException,
)
from rucio.common.types import InternalScope
from rucio.core.rse_expression_parser import parse_expression
from rucio.db.sqla import models
from rucio.db.sqla.constants import OpenDataDIDState
from sqlalchemy import ColumnElement, Row, and_, exists, or_, select
from sqlalchemy.orm import Session

from nsync.core.charter.verbs import VERB_SETS
from nsync.core.namespace import fields
from nsync.core.namespace.ops import Grant
from nsync.rucio_access.host import release
from nsync.rucio_access.host.opendata_tables import OPEN
from nsync.rucio_access.tables.rse_names import FOREIGN, ORIGIN
from nsync.rucio_access.tables.rse_rows import SHARED_ATTRIBUTES
from nsync.rucio_access.tables.scope_names import stored_swaps
from nsync.rucio_access.tables.visibility import common_scope_of, is_shared
from nsync.store import schema
from nsync.store.sql.queries import CHUNK
from nsync.store.transaction import Transaction
from nsync.web import rse_errors
from nsync.web.auth.accounts import Guest
from nsync.web.auth.totals import Totals
from nsync.web.did_paths import did_in

_DIDS, _CONTENT, _SHARED = models.DataIdentifier, models.DataIdentifierAssociation, schema.shared.c


EXPRESSION_CHARS_MAX = 1000
"""How long an RSE expression may be. Rucio needs a minute for one of some hundred
kilobytes."""

_RSE_KEYS = frozenset(
    (
        *(*SHARED_ATTRIBUTES, ORIGIN, FOREIGN),
        *("rse", "rse_type", "deterministic", "volatile", "staging_area", "qos_class"),
        *("availability_read", "availability_write", "availability_delete"),
    )
)
"""The attributes and columns by which a guest can select RSEs. She can read all of them anyway."""
_TERM = re.compile(r"[^()|&\\]+")
"""Matches what stands between the operators and brackets of an RSE expression."""
_NO_RSE = "rse=-"


class DidName(NamedTuple):
    """Names a DID by its scope and name."""

    scope: str
    name: str

    def __str__(self) -> str:
        return f"{self.scope}:{self.name}"


class Rights:
    """Tells what one guest may see and do. Valid for one transaction."""

    def __init__(self, session: Session, guest: Guest) -> None:
        self.session, self.guest = session, guest
        self.charter = guest.host.charter
        self._home = self.charter.organisation(guest.host.me.organisation)
        self._rulings = Transaction(session.connection(), self.charter).catalogue.rulings
        self._now_ms = time.time_ns() // 1_000_000

    def may(self, verb: str, did: DidName) -> bool:
        """Tells whether this organisation has granted the guest's instance a verb for `did`.

        All guests need a grant, also those from another instance of this organisation.
        """
        instance, home = self.guest.visitor.instance, self.charter.home(did.scope)
        if home is None or home != self._home:
            return False
        return self._rulings.granted(instance, did.scope, did.name, verb, home, self._now_ms).effective

    def may_anywhere(self, verb: str, scope: Optional[str] = None) -> bool:
        """Tells whether the guest has a verb for some names: in `scope`, or in any."""
        return any(verb in grant.verbs and scope in (None, grant.scope) for grant in self._grants)

    def seen(self, dids: Iterable[DidName], by_grants: bool = True) -> set[DidName]:
        """Returns those of `dids` that the guest may see, with or without those that only a grant
        shows.

        The queries are the same for an absent DID and for a private one.
        """
        asked = set(dids)
        visible = {did for did in asked if by_grants and self._covers(*did)}
        for scope, part in conditions_for(asked, _DIDS.scope, _DIDS.name):
            rows = self.session.execute(select(_DIDS.name).where(part, self.is_seen(scope, by_grants)))
            visible |= {DidName(scope, name) for (name,) in rows}
        return visible

    def rows(self, dids: Iterable[DidName], *columns: Any) -> dict[DidName, Row[Any]]:
        """Returns columns of those of `dids` that exist. Callers must not show them."""
        rows = {}
        for scope, part in conditions_for(dids, _DIDS.scope, _DIDS.name):
            for row in self.session.execute(select(_DIDS.name.label("did_name"), *columns).where(part)):
                rows[DidName(scope, row.did_name)] = row
        return rows

    def is_seen(self, scope: str, by_grants: bool = True) -> ColumnElement[bool]:
        """Returns the SQL condition that selects the DIDs of a scope that the guest may see."""
        shared = is_shared(self.session, self._swaps.get(scope, scope), _DIDS.name)
        queries = self.queries if by_grants else ()
        granted = [_DIDS.name.startswith(grant.prefix, autoescape=True) for grant in queries if grant.scope == scope]
        return or_(_DIDS.account == self.guest.account, shared, *granted)

    def may_review(self) -> ColumnElement[bool]:
        """Returns the SQL condition that selects the DIDs whose drafts the guest gets. It is not
        enough that she sees a DID, its files or its parent."""
        return or_(_DIDS.account == self.guest.account, *(_covered_by(grant, _DIDS) for grant in self.queries))

    @cached_property
    def totals(self) -> Totals:
        """Returns what counts the files that the guest may see in collections."""
        return Totals(self.session, self._sees)

    def _sees(self, dids: Any) -> ColumnElement[bool]:
        """Returns the same condition as `is_seen`, for an alias of `dids` with any scopes."""
        shared = is_shared(self.session, common_scope_of(dids.c.scope, self._swaps), dids.c.name)
        granted = [_covered_by(grant, dids.c) for grant in self.queries]
        return or_(dids.c.account == self.guest.account, shared, *granted)

    def scopes(self) -> list[str]:
        """Returns the scopes in which the guest may see or do something."""
        shared = self.session.execute(select(_SHARED.scope).where(_SHARED.kind == fields.SCOPE)).scalars()
        return sorted({*shared, *(grant.scope for grant in self._grants)})

    def rses(self) -> set[str]:
        """Returns the names of the RSEs that the guest may see.

        These are shared RSEs, RSEs of other instances, and RSEs where the guest has a quota.
        """
        rse, attribute = models.RSE, models.RSEAttrAssociation
        shared = set(self.session.execute(select(_SHARED.name).where(_SHARED.kind == fields.RSE)).scalars())
        rows = self.session.execute(
            select(rse.id, rse.rse, exists().where(attribute.rse_id == rse.id, attribute.key == ORIGIN)).where(
                rse.deleted.is_(False)
            )
        )
        return {name for id_, name, is_foreign in rows if is_foreign or id_ in shared} | self.rses_with_quota()

    def rses_with_quota(self) -> set[str]:
        """Returns the names of the RSEs where the operator has given the guest's account bytes:
        'rucio account limit set'."""
        limit, rse = models.AccountLimit, models.RSE
        query = select(rse.rse).join(limit, limit.rse_id == rse.id).where(rse.deleted.is_(False), limit.bytes > 0)
        return set(self.session.execute(query.where(limit.account == self.guest.account)).scalars())

    @cached_property
    def _swaps(self) -> Mapping[str, str]:
        return stored_swaps(self.session.connection())

    @cached_property
    def _grants(self) -> Sequence[Grant]:
        """Returns the valid grants of this organisation, in its own scopes, to the guest's
        instance."""
        if self._home is None:
            return ()
        grants = []
        for recorded in self._rulings.past.grants_of(self._home):
            grant = recorded.grant
            applies = grant.to == self.guest.visitor.instance.name and self.charter.home(grant.scope) == self._home
            if applies and not recorded.revocations and not recorded.has_ended(self._now_ms):
                grants.append(grant)
        return grants

    @cached_property
    def queries(self) -> Sequence[Grant]:
        """Returns the grants that show private DIDs to the guest."""
        return [grant for grant in self._grants if "query" in grant.verbs]

    def _covers(self, scope: str, name: str) -> bool:
        return any(grant.scope == scope and name.startswith(grant.prefix) for grant in self.queries)


def _covered_by(grant: Grant, columns: Any) -> ColumnElement[bool]:
    return and_(columns.scope == InternalScope(grant.scope), columns.name.startswith(grant.prefix, autoescape=True))


# ---- a request


class NotSeen(Exception):
    """A thing does not exist, or the guest may not see it. The `answer` is the same for both."""

    def __init__(self, answer: RucioException) -> None:
        super().__init__(str(answer))
        self.answer = answer


@dataclass
class Call:
    """Holds a request of a guest while it is checked."""

    rights: Rights
    args: Mapping[str, Any]
    """The parts of the path."""
    body: Any
    """The JSON of the request. A check can replace it, for example to leave out private
    RSEs."""
    answer: Optional[flask.Response] = None
    """The whole answer, if the check has made it. Then Rucio does not get the request."""

    @property
    def did(self) -> DidName:
        """Returns the DID in the path."""
        return DidName(*did_in(self.args["scope_name"]))

    @property
    def me(self) -> str:
        return str(self.rights.guest.account.external)

    def see(self, dids: Iterable[DidName], by_grants: bool = True) -> None:
        """Raises NotSeen unless the guest may see all `dids`."""
        asked = list(dict.fromkeys(dids))
        seen = self.rights.seen(asked, by_grants)
        for did in asked:
            if did not in seen:
                raise NotSeen(DataIdentifierNotFound(f"Data identifier '{did}' not found"))

    def need(self, verb: str, dids: Iterable[DidName]) -> None:
        """Raises AccessDenied unless this organisation has granted `verb` for all `dids`."""
        for error in self.missing_grants({verb: dids}):
            raise error

    def missing_grants(self, needs: Mapping[str, Iterable[DidName]]) -> Iterator[AccessDenied]:
        """Yields an error for each grant that the guest must ask for. `needs` has DIDs by verb."""
        reported = set()
        for verb, dids in needs.items():
            for did in dids:
                grant = (did.scope, permission_with(verb))
                if grant not in reported and not self.rights.may(verb, did):
                    reported.add(grant)
                    yield self.no_grant(verb, did)

    def no_grant(self, verb: str, did: DidName, before: str = "") -> AccessDenied:
        """Returns the error that tells the guest which grant to ask for."""
        home = self.rights.guest.visitor.instance.name
        command = f"nsync grant add {home} {did.scope} {permission_with(verb)}"
        return AccessDenied(f"{before}{home} has no grant to {verb} in {did.scope}; ask for: {command}")

    def missing_quota(self, rse: object) -> Iterator[AccessDenied]:
        """Yields an error unless the guest has a quota at the RSE. Raises it for a foreign one."""
        if rse not in self.rights.rses_with_quota():
            rse_errors.refuse_foreign(self.rights.session, str(rse))
            seen = self.rights.rses()  # a private RSE gets the same answer as a mistyped one
            unknown = "" if rse in seen else f"{rse_errors.unknown(str(rse), seen)} If it is a private RSE: "
            yield self.no_quota(str(rse), unknown)

    def no_quota(self, rse: str, before: str = "") -> AccessDenied:
        """Returns the error that tells the guest how she can get a quota at an RSE."""
        limit = f"{release.set_command('account limit')} {self.me} --rse {rse} --bytes N"
        return AccessDenied(f"{before}{self.me} has no quota at {rse}; ask for: {limit}")

    def refused(self, what: str) -> AccessDenied:
        """Returns the error for something that no guest can do."""
        return not_for_guests(self.rights.guest, what)

    def narrowed(self, expression: Optional[str], names: Optional[set[str]] = None) -> str:
        """Returns an RSE expression for those RSEs of the guest's `expression` that are in `names`,
        by default those that she may see. No private attribute has a part in the result."""
        if expression and len(expression) > EXPRESSION_CHARS_MAX:
            raise InvalidRSEExpression(f"an RSE expression has at most {EXPRESSION_CHARS_MAX} characters")
        seen = self.rights.rses()
        shared_terms = _TERM.sub(lambda term: self._shared_term(term[0], seen), expression or "")
        return self.selected(shared_terms, seen if names is None else names)

    def _shared_term(self, term: str, seen: set[str]) -> str:
        """Returns a term of an expression as it is evaluated. A plain word can be a private RSE or
        a private flag, and then selects nothing, as a mistyped name does. Raises AccessDenied for a
        comparison with any other key than the shared ones, whether or not an RSE has it."""
        key = re.split("[=<>]", term)[0]
        if term == "*" or term in seen or key in _RSE_KEYS:
            return term
        if key != term:
            raise self.refused(f"select RSEs by {key[:50]!r}; name the RSEs instead")
        return _NO_RSE

    def selected(self, expression: Optional[str], names: set[str]) -> str:
        """Returns an RSE expression for those of `names` that a trusted `expression` selects."""
        if expression:
            try:
                names = names & {rse["rse"] for rse in parse_expression(expression, session=self.rights.session)}
            except (InvalidRSEExpression, RSENotFound):
                names = set()
        if not names:
            raise InvalidRSEExpression("RSE Expression resulted in an empty set.")
        return "|".join(sorted(names))


def permission_with(verb: str) -> str:
    """Returns what to grant for a verb. An upload needs several verbs of `write`."""
    return "write" if verb in VERB_SETS["write"] else verb


def refuse_if_any(*errors: AccessDenied) -> None:
    """Raises the errors as one, with a line for each, so that a user asks the operator once."""
    if errors:
        raise AccessDenied("\n".join(error.args[0] for error in errors))


def not_for_guests(guest: Guest, what: str) -> AccessDenied:
    """Returns the error for something that no guest can do. It begins with where the command works,
    because parts of Rucio's client show only 125 characters."""
    host, home = guest.host.me.name, guest.visitor.instance.name
    return AccessDenied(
        f'not for users of other instances: run it at {home}, after eval "$(nsync login)". All shared data are there'
        f" too. At {host}, only its own accounts can {what}"
    )


def is_on(value: object) -> bool:
    """Reads a switch of a query or a body as Rucio does."""
    return str(value).lower() in ("true", "1")


def dids_in(values: Any) -> list[DidName]:
    """Returns the DIDs that a field of the JSON names. Raises InvalidObject."""
    return [DidName(str(item["scope"]), str(item["name"])) for item in objects_in(values)]


def objects_in(values: Any) -> Sequence[Mapping[str, Any]]:
    """Returns a field of the JSON that must be a list of objects. Raises InvalidObject."""
    if not isinstance(values, list) or not values or not all(isinstance(value, dict) for value in values):
        raise InvalidObject("the request should have a list of objects here")
    return values


# ---- the rows of DIDs


def conditions_for(
    dids: Iterable[DidName], scope_column: Any, name_column: Any
) -> Iterator[tuple[str, ColumnElement[bool]]]:
    """Yields conditions that select the rows of `dids`, with the scope of each. Each one names at
    most CHUNK."""
    for scope, group in groupby(sorted(set(dids)), key=lambda did: did.scope):
        for names in chunked((did.name for did in group), CHUNK):
            yield scope, (scope_column == InternalScope(scope)) & name_column.in_(names)


def with_ancestors(session: Session, dids: set[DidName], apart_from: Optional[DidName] = None) -> set[DidName]:
    """Returns the DIDs and all collections above them that are reached without `apart_from`."""
    reached = set(dids)
    level = dids
    while level:
        parents = set()
        for _, part in conditions_for(level, _CONTENT.child_scope, _CONTENT.child_name):
            rows = session.execute(select(_CONTENT.scope, _CONTENT.name).where(part).distinct())
            parents |= {DidName(scope.external, name) for scope, name in rows}
        level = parents - reached - {apart_from}
        reached |= level
    return reached


def any_is_published(session: Session, dids: Iterable[DidName]) -> bool:
    """Tells whether one of `dids` is open data, and no draft."""
    published = select(OPEN.c.name).where(OPEN.c.state != OpenDataDIDState.DRAFT).limit(1)
    return any(session.scalar(published.where(part)) for _, part in conditions_for(dids, OPEN.c.scope, OPEN.c.name))
