"""Does what the grants ask of a node (R5.2).

It follows the grants that this instance has got, revokes those of its organisation whose time is
over, and maintains those of `[nsync] mirrors`. While nothing changes, a step is one short query.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple, Optional

from sqlalchemy import bindparam, exists, func, select, text

from nsync.core.charter.permissions import RecordedGrant
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Did
from nsync.core.namespace.ops import Grant
from nsync.errors import some_of
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.tables import scope_names
from nsync.rucio_access.tables.lookup import external, internal, look_up, names_of
from nsync.rucio_access.tables.visibility import Audience
from nsync.rucio_bridge.capture import granted_scopes
from nsync.rucio_bridge.outgoing import publish_limit
from nsync.rucio_bridge.outgoing.grants import mirror_grants
from nsync.rucio_bridge.outgoing.publisher import Publisher
from nsync.store import schema
from nsync.store.sql.queries import using_indexes
from nsync.store.transaction import Applied

LOG = logging.getLogger(__name__)

SEARCH_MS_FREE = 100
"""How long a search through public collections may take and still follow each change."""
SEARCH_PAUSES = 50
"""How many times its length the node waits after a longer search: it takes 2 % of the time."""

_COUNTS = select(
    select(func.count()).select_from(schema.grant).scalar_subquery(),
    select(func.count()).select_from(schema.revocation).scalar_subquery(),
    select(func.coalesce(func.sum(schema.branch.c.applied), 0)).scalar_subquery(),
)


class _Seen(NamedTuple):
    """Says what the last step has dealt with."""

    grants: object = None
    """The numbers of grants and revocations, the hash of the charter, and the option."""
    end_ms: float = math.inf
    """When the next grant ends."""
    settled: frozenset[str] = frozenset()
    """The own scopes in which no mirror lacks a grant."""
    ops: Optional[int] = None
    """How many ops were applied when the other scopes were searched for public data."""


class _Plan(NamedTuple):
    """What a step has found to do, without the write lock."""

    seen: _Seen
    """What is dealt with once the step has succeeded."""
    public_scopes: set[str]
    """The own scopes with public data in which a mirror may lack a grant."""
    must_sign: bool
    must_follow: bool
    """Whether this instance has got or lost a grant."""


class GrantStep(NamedTuple):
    """Says what one step has done."""

    published: tuple[Applied, ...] = ()
    requests_audit: bool = False


class GrantUpkeep:
    """Remembers between two steps what need not be read again."""

    def __init__(self, database: RucioDatabase, publisher: Publisher, option: Optional[Collection[str]]) -> None:
        """Takes the words of `[nsync] mirrors`. If it is not set, None leaves all as it is."""
        self._database, self._publisher, self.option = database, publisher, option
        self._seen = _Seen()
        self._search_ms = 0.0
        """From when the next search may run."""
        self._is_done = False
        """Tells whether the last step has found nothing new."""

    def can_rest(self, now_ms: int) -> bool:
        """Tells whether a step would do nothing, unless a changeset was applied since the last."""
        return self._is_done and now_ms < self._seen.end_ms

    def step(self, shared_scopes: Sequence[str], now_ms: int) -> GrantStep:
        """Follows the grants that this instance has got or lost, and signs those that are due."""
        self._is_done = False
        with self._database.quick_read() as tx:
            plan = self._plan(tx, shared_scopes, now_ms)
        if plan is None:
            self._is_done = True
            return GrantStep()

        if plan.must_follow:
            with self._database.writing() as tx:
                self._follow(tx, shared_scopes)
        published = self._publish(plan.public_scopes, now_ms) if plan.must_sign else ()
        if published is not None:  # otherwise nothing may be signed now, and the next step tries again
            self._seen = plan.seen
        return GrantStep(published or (), requests_audit=plan.must_follow)

    def step_within(self, tx: RucioTransaction, shared_scopes: Sequence[str], now_ms: int) -> GrantStep:
        """Does the same in the transaction of a dry run."""
        plan = self._plan(tx, shared_scopes, now_ms)
        if plan is None:
            return GrantStep()
        if plan.must_follow:
            self._follow(tx, shared_scopes)
        self._seen, self._search_ms = plan.seen, 0
        signs = plan.must_sign and self._publisher.may_sign()
        published = self._sign(tx, plan.public_scopes, now_ms) if signs else ()
        return GrantStep(published or (), requests_audit=plan.must_follow)

    def _plan(self, tx: RucioTransaction, shared_scopes: Sequence[str], now_ms: int) -> Optional[_Plan]:
        """Finds out what is to do; None if nothing has changed since the last step."""
        grant_count, revocation_count, applied_ops = tx.connection.execute(_COUNTS).one()
        grants = (grant_count, revocation_count, tx.charter.hash, self.option)
        seen = self._seen
        have_grants_changed = grants != seen.grants or now_ms >= seen.end_ms
        may_have_new_public_data = bool(self.option) and applied_ops != seen.ops
        if not have_grants_changed and not may_have_new_public_data:
            return None

        if have_grants_changed:
            _, next_end_ms = tx.ended_grants(tx.me.organisation, now_ms)
            seen = _Seen(grants, next_end_ms, self._settled(tx))
        scopes, is_search_complete = self._with_public_data(tx, seen.settled, now_ms)
        seen = seen._replace(ops=applied_ops if is_search_complete else None)
        must_sign = bool((have_grants_changed or scopes) and self._ops(tx, scopes, now_ms))
        if not have_grants_changed:
            return _Plan(seen, scopes, must_sign, must_follow=False)

        if self.option and _lacks_own_ops(tx):  # no grant is made until they are applied, so look again
            seen = seen._replace(grants=None)
        return _Plan(seen, scopes, must_sign, must_follow=_has_other_grants(tx, shared_scopes))

    def _follow(self, tx: RucioTransaction, shared_scopes: Sequence[str]) -> None:
        """Shares the scopes that were granted, and no longer those that were revoked."""
        self._publisher.options.share_scopes(tx, shared_scopes)
        granted_scopes.audit_replicas(tx, granted_scopes.with_other_replica_grants(tx))

    def _settled(self, tx: RucioTransaction) -> frozenset[str]:
        """Returns the own scopes in which no mirror lacks a grant."""
        if not self.option:
            return frozenset()
        own, mirrors = own_scopes(tx), mirror_grants.named(self.option, tx.charter, tx.me)
        lacking = mirror_grants.to_make(mirror_grants.of(tx, tx.me.organisation), mirrors, own)
        return frozenset(own - {grant.scope for grant in lacking})

    def _with_public_data(self, tx: RucioTransaction, settled: frozenset[str], now_ms: int) -> tuple[set[str], bool]:
        """Returns the own scopes with public data that are not `settled`. Also tells whether these
        are all, or a search must wait."""
        unsettled = own_scopes(tx) - settled if self.option else set()
        public = scopes_with_records(tx, unsettled)
        if public == unsettled or now_ms < self._search_ms:
            return public, public == unsettled
        began = time.monotonic()
        public |= scopes_with_content(tx, unsettled - public)
        took_ms = (time.monotonic() - began) * 1000
        self._search_ms = now_ms + took_ms * SEARCH_PAUSES if took_ms > SEARCH_MS_FREE else 0
        return public, True

    def _ops(self, tx: RucioTransaction, scopes: Collection[str], now_ms: int) -> list[bytes]:
        """Returns the ops to sign: the revocations of ended grants, and those of the option."""
        revocations, _ = tx.ended_grants(tx.me.organisation, now_ms)
        made, revoked = self._changes(tx, scopes)
        return [*revocations, *mirror_grants.ops_of(made, revoked)]

    def _changes(self, tx: RucioTransaction, scopes: Collection[str]) -> tuple[list[Grant], list[RecordedGrant]]:
        """Returns what the option grants and revokes now.

        A scope that it has granted before counts also when its data are suspended, so that mirrors
        can still retract their replicas.
        """
        if self.option is None:
            return [], []
        grants = mirror_grants.of(tx, tx.me.organisation)
        mirrors = mirror_grants.named(self.option, tx.charter, tx.me)
        earlier = {grant.recorded.grant.scope for grant in grants if grant.maintained_by is not None}
        made = [] if _lacks_own_ops(tx) else mirror_grants.to_make(grants, mirrors, earlier.union(scopes))
        return made, mirror_grants.to_revoke(grants, mirrors, tx.me)

    def _publish(self, scopes: Collection[str], now_ms: int) -> Optional[tuple[Applied, ...]]:
        """Decides again under the write lock, and signs. Returns None if nothing may be signed."""
        if not self._publisher.may_sign():
            return None
        mine: list[Applied] = []
        published = self._publisher.without_overwriting(lambda tx: self._sign(tx, scopes, now_ms), now_ms, mine)
        return None if published is None else (*mine, *published)

    def _sign(self, tx: RucioTransaction, scopes: Collection[str], now_ms: int) -> Optional[tuple[Applied, ...]]:
        if not self._database.is_known(tx):
            return None
        (made, revoked), ops = self._changes(tx, scopes), self._ops(tx, scopes, now_ms)
        published = (self._publisher.publish_ops(tx, ops, now_ms),) if ops else ()
        if made:
            LOG.info("[nsync] mirrors grants replica to %s", _pairs(made))
        if revoked:
            LOG.warning(
                "[nsync] mirrors revokes replica from %s; the replicas published so far stay listed, also if they are"
                " deleted, and no longer count as copies",
                _pairs(grant.grant for grant in revoked),
            )
        return published


def _pairs(grants: Iterable[Grant]) -> str:
    return some_of([f"{grant.to} in {grant.scope}" for grant in grants])


def _has_other_grants(tx: RucioTransaction, shared_scopes: Sequence[str]) -> bool:
    """Tells whether this instance has got or lost a grant that it has not followed yet."""
    shared_now = set(tx.connection.execute(select(schema.shared_scope.c.scope)).scalars())
    passing = set(shared_scopes) - publish_limit.paused_scopes(tx.connection)
    return shared_now != granted_scopes.shared(tx) | passing or bool(granted_scopes.with_other_replica_grants(tx))


def _lacks_own_ops(tx: RucioTransaction) -> bool:
    """Tells whether ops of this organisation wait to be applied, as after a restore. They may hold
    grants, and revocations by hand."""
    home = tx.charter.organisation(tx.me.organisation)
    return home is not None and any(map(tx.branches.is_awaited, tx.branches.all_of(home)))


# ---- Finds the scopes of this organisation that hold public data.
#
# A scope does if a DID in it is PUBLIC, or lies in something PUBLIC. The second kind matters
# because a replica needs a grant in the scope of its file, which need not be that of its dataset.


PAGE_LINKS = 1000
"""How many links of a collection are judged at once."""

_ENTRY, _RECORD = schema.entry.c, schema.record.c
_IN_SCOPE = ("c.scope", "c.name", "c.child_scope")


def own_scopes(tx: RucioTransaction) -> set[str]:
    """Returns the scopes of this organisation that the catalogue shows."""
    shown = tx.connection.execute(select(_ENTRY.scope).where(_ENTRY.scope.is_not(None))).scalars()
    return {scope for scope in shown if tx.charter.is_home(tx.me, scope)}


def scopes_with_records(tx: RucioTransaction, scopes: Collection[str]) -> set[str]:
    """Returns those of `scopes` in which a DID is PUBLIC itself."""
    query = select(exists().where(_RECORD.scope == bindparam("scope"), _RECORD.state == fields.PUBLIC))
    return {scope for scope in scopes if tx.connection.execute(query, {"scope": scope}).scalar()}


def scopes_with_content(tx: RucioTransaction, scopes: Collection[str]) -> set[str]:
    """Returns those of `scopes` in which a DID lies in something PUBLIC. It may read the content of
    all public collections."""
    public_scopes: set[str] = set()
    with scope_names.in_effect(tx.connection):
        public = list(map(names_of, tx.visibility(Audience.MIRROR_GRANTS).public_collections()))
        with using_indexes(tx.connection):
            rows = list(look_up(tx.session, f"DISTINCT {', '.join(_IN_SCOPE)}", "contents c", _IN_SCOPE[:2], public))
            for scope, name, local_child_scope in rows:
                parent, child_scope = Did(external(scope), name), external(local_child_scope)
                if (
                    child_scope in scopes
                    and child_scope not in public_scopes
                    and _makes_public(tx, parent, child_scope)
                ):
                    public_scopes.add(child_scope)
    return public_scopes


def _makes_public(tx: RucioTransaction, parent: Did, scope: str) -> bool:
    """Tells whether a DID of `scope` inherits the state of a public collection (R5.9)."""
    if not tx.inheritance.may_pass(parent.scope, scope):
        return False
    is_mirrored = tx.visibility(Audience.PRESERVATION).shows_sql("c.child_scope", "c.child_name")
    query = text(
        f"""
        SELECT c.child_name FROM contents c
        WHERE c.scope = :scope AND c.name = :name AND c.child_scope = :child_scope AND c.child_name > :after
        AND {is_mirrored} ORDER BY c.child_name LIMIT {PAGE_LINKS}
        """
    )
    values = {"scope": internal(parent.scope), "name": parent.name, "child_scope": internal(scope), "after": ""}
    while names := tx.connection.execute(query, values).scalars().all():
        if tx.inheritance.passing(Attachment(parent, Did(scope, name)) for name in names):
            return True
        values["after"] = names[-1]
    return False
