"""Decides which grants `[nsync] mirrors` makes and revokes.

A *mirror grant* allows only `replica`, in a whole scope, without an end. For one instance and one
scope, the first row that fits decides:

    a mirror grant was revoked by hand      make none, and revoke those of the option
    the option does not name the instance   revoke those of the option
    a mirror grant is valid                 nothing
    the scope has or had public data        make one

Each grant and revocation of the option directly follows a statement of the field MARK of its scope.
So the log tells them from those made by hand: at every instance of the organisation, with any key,
and after a restore.

An instance revokes only what its own option made, or that of an instance which has left. So two
instances with different options never undo each other's work.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple, Optional

from nsync.core.charter.charter import Charter, Instance
from nsync.core.charter.permissions import RecordedGrant
from nsync.core.namespace.keys import Attribute, Scope
from nsync.core.namespace.ops import Assert, Grant, encode_grant, encode_op, encode_revoke
from nsync.store.transaction import Transaction

ALL, NONE = "all", "none"

MARK = "mirrors"
"""Names the field of a scope which says that the next op of the log is one of `[nsync] mirrors`."""


class MirrorGrant(NamedTuple):
    """Holds a mirror grant, and who has made and revoked it."""

    recorded: RecordedGrant
    maintained_by: Optional[Instance]
    """The instance whose option has made it; None if it was made by hand."""
    is_revoked_by_hand: bool

    @property
    def pair(self) -> tuple[str, str]:
        """Returns the instance that it is for, and the scope."""
        return self.recorded.grant.to, self.recorded.grant.scope

    @property
    def is_in_force(self) -> bool:
        """Tells whether nobody has revoked it."""
        return not self.recorded.revocations


def grant_for(instance: str, scope: str) -> Grant:
    """Returns the mirror grant for an instance in a scope."""
    return Grant(instance, scope, "", ("replica",), None)


def of(tx: Transaction, organisation: str) -> list[MirrorGrant]:
    """Returns the mirror grants of an organisation, revoked ones included."""
    all_grants = tx.grants_of(organisation)
    grants = [
        recorded for recorded in all_grants if recorded.grant == grant_for(recorded.grant.to, recorded.grant.scope)
    ]
    by_option = _ops_of_the_option(tx, {recorded.grant.scope for recorded in grants})
    mirror_grants = []
    for recorded in grants:
        is_by_option = (recorded.dot.branch, recorded.dot.seq) in by_option
        maintained_by = tx.charter.by_author(recorded.dot.author) if is_by_option else None
        is_revoked_by_hand = any((dot.branch, dot.seq) not in by_option for dot in recorded.revocations)
        mirror_grants.append(MirrorGrant(recorded, maintained_by, is_revoked_by_hand))
    return mirror_grants


def _ops_of_the_option(tx: Transaction, scopes: Iterable[str]) -> set[tuple[int, int]]:
    """Returns the branch and number of each op that directly follows a MARK of these scopes."""
    return {
        (mark.position.branch, mark.position.seq + 1)
        for scope in scopes
        for mark, _ in tx.catalogue.statements.history(Attribute(Scope(scope), MARK))
    }


def named(option: Collection[str], charter: Charter, me: Instance) -> list[Instance]:
    """Returns the instances of other organisations that the words of the option stand for."""
    foreign = (instance for instance in charter.instances if instance.organisation != me.organisation)
    return [instance for instance in foreign if not {ALL, instance.name, instance.organisation}.isdisjoint(option)]


def to_make(grants: Sequence[MirrorGrant], mirrors: Iterable[Instance], scopes: Collection[str]) -> list[Grant]:
    """Returns the grants that `mirrors` lack in `scopes`."""
    settled = {grant.pair for grant in grants if grant.is_in_force or grant.is_revoked_by_hand}
    pairs = ((instance.name, scope) for instance in mirrors if not instance.is_closed for scope in sorted(scopes))
    return [grant_for(*pair) for pair in pairs if pair not in settled]


def to_revoke(grants: Sequence[MirrorGrant], mirrors: Iterable[Instance], me: Instance) -> list[RecordedGrant]:
    """Returns the grants that the option of `me` has made and must not keep.

    An instance that has left keeps its grants. They allow it nothing more, and a revocation would
    void its last retractions if they are still on their way.
    """
    mirror_names = {instance.name for instance in mirrors}
    revoked_by_hand = {grant.pair for grant in grants if grant.is_revoked_by_hand}
    unwanted = []
    for grant in grants:
        if not grant.is_in_force or grant.maintained_by is None:
            continue
        is_mine_to_revoke = grant.maintained_by.name == me.name or grant.maintained_by.is_closed
        if is_mine_to_revoke and (grant.pair in revoked_by_hand or grant.recorded.grant.to not in mirror_names):
            unwanted.append(grant.recorded)
    return unwanted


def ops_of(made: Iterable[Grant], revoked: Iterable[RecordedGrant]) -> Iterator[bytes]:
    """Yields the ops by which the option makes and revokes these grants."""
    for grant in made:
        yield from (_mark(grant.scope), encode_grant(grant))
    for recorded_grant in revoked:
        yield from (_mark(recorded_grant.grant.scope), encode_revoke(recorded_grant.revoke))


def _mark(scope: str) -> bytes:
    return encode_op([Assert(Attribute(Scope(scope), MARK), True)])
