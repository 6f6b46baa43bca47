"""Decides which statements are valid, and when their home made or first saw them (R3.1, R3.4, R3.6,
R5.3-R5.6).

This is the whole rule. A statement about scope *s* with home *h* by author *w* is effective if *w*
belongs to *h*. Otherwise it is effective only if a log of *h* holds a grant that covers it, the
grant is in the statement's past, and the statement is in the past of every revocation of the grant.
A grantee's statement that removes or publishes also waits until the home acknowledges it. A
grantee's close only asks the home to close the collection itself.

atlas grants cms the verb `meta`, and cms sets two titles. atlas receives the first, and then
revokes the grant. The first title stays valid and the second is void, at every member.

`Rulings.ruling` judges a signed statement. `may` and `may_say` tell beforehand what an instance may
do, and `position` tells which of two competing statements was first.

Statements belong to instances, not to keys. Whatever an instance signed is its own, with any key
and on any branch of its log (R4.5).

All of this depends only on the charter and the pasts (`LogView`), never on the order of arrival or
on a clock.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any, NamedTuple, Optional, Protocol

from nsync.core.charter.charter import Charter, Instance, Organisation
from nsync.core.charter.verbs import REMOVE, WRITING_VERBS, closes, name_for_prefix, needs_acknowledgement, verbs_for
from nsync.core.namespace.fields import ATTRIBUTE, REPLICA, RSE
from nsync.core.namespace.keys import Key, scope_of
from nsync.core.namespace.ops import Grant, Revoke
from nsync.crdt import Dot, Past, Slot
from nsync.crdt.clock import Stamp

EFFECTIVE, WAITING, VOID = "effective", "waits", "void"


class Ruling(NamedTuple):
    """Tells whether a statement is valid, and why."""

    validity: str
    """EFFECTIVE, WAITING or VOID."""
    reason: str

    @property
    def effective(self) -> bool:
        """Tells whether the statement is valid."""
        return self.validity == EFFECTIVE


class RecordedGrant(NamedTuple):
    """Holds a grant from the logs of a home, with its revocations there."""

    dot: Dot
    segment: bytes
    """The hash of its segment, by which a revocation names it."""
    grant: Grant
    revocations: tuple[Dot, ...]

    @property
    def name(self) -> str:
        """Returns the name by which people refer to the grant."""
        return f"{self.segment.hex()[:8]}.{self.dot.seq}"

    def has_ended(self, now_ms: Optional[int]) -> bool:
        """Tells whether the time of the grant is over. Its home may not have revoked it yet."""
        return now_ms is not None and self.grant.not_after_ms is not None and self.grant.not_after_ms <= now_ms

    @property
    def revoke(self) -> Revoke:
        """Returns the revocation that takes the grant back."""
        return Revoke(self.segment, self.dot.seq)


class LogView(Past, Protocol):
    """Answers the questions that rulings ask about the logs."""

    def first_seen(self, by: Organisation, dot: Dot) -> Optional[Stamp]:
        """Returns the least stamp of the segments of `by` that are valid and have `dot`, another
        organisation's statement, in their past; None if there is none yet."""
        ...

    def grants_of(self, by: Organisation, scope: Optional[str] = None) -> Sequence[RecordedGrant]:
        """Returns the grants in the logs of `by`; only those in `scope`, if it is given."""
        ...


Position = tuple[Stamp, bool]
"""When a home makes a statement (False), or first sees it (True). This is a time, and no position
in a log, since those on different branches have no order (R3.6). With equal stamps, the home's own
statement comes first."""

NEVER: Position = (Stamp(1 << 62, 0), True)
"""The position of statements that the home has not acknowledged: after all others."""


class Rulings:
    """Decides which statements are valid, by the charter and the logs. Make a new one for each
    state of the logs."""

    def __init__(self, charter: Charter, logs: LogView) -> None:
        self.charter = charter
        self.past = logs
        self._writers: dict[tuple[str, str], bool] = {}
        """The answers of `_can_write_in`, by instance and scope."""

    # ---- one statement

    def ruling(self, key: Key, slot: Slot) -> Ruling:
        """Decides whether the statement is valid.

        It does not check whether the author's signing key is revoked. If it is, pass only the
        statements up to its last valid position. The others are void anyway.
        """
        instance = self.charter.by_author(slot.dot.author)
        if instance is None:
            return Ruling(VOID, "no manifest names its author")
        owner = owner_of(key)
        if owner is not None and owner != instance.name:
            return Ruling(VOID, f"only {owner} can publish changes of its RSEs")
        scope = scope_of(key)
        if scope is None:
            return Ruling(EFFECTIVE, "it is about an RSE of its own instance")
        home = self.charter.home(scope)
        if home is None:
            return Ruling(VOID, f"no member owns the scope {scope}")
        if home.name == instance.organisation:
            return _by_home(home.name, scope)
        # `verbs_for` gives the verbs of which one is enough; none if only the home may state this.
        granted = self._granted(key, slot, scope, home, verbs_for(key, slot.retract, slot.value))
        if not granted.effective:
            return granted
        if not needs_acknowledgement(key, slot.retract, slot.value):
            return granted
        if self.past.first_seen(home, slot.dot) is None:
            return Ruling(
                WAITING, f"it removes, closes or publishes, so it takes effect once {home.name} acknowledges it"
            )
        # What a closed collection shows depends on the links that the close had seen, and only the
        # home decides that (R6.2). Its node signs a close of its own when it sees this one.
        if closes(key, slot.value):
            return Ruling(VOID, f"it only asks {home.name} to close the collection itself")
        return granted

    def may(
        self, instance: Instance, scope: str, name: Optional[str], verb: str, now_ms: Optional[int] = None
    ) -> Ruling:
        """Decides whether `instance` may use `verb` in `scope`, on the DID `name` or on the scope
        itself, by all that is known here (R5.2).

        Pass `now_ms` to decide about a request: then a grant ends at its time. Whether a statement
        is valid never depends on a clock.
        """
        home = self.charter.home(scope)
        if home is None:
            return Ruling(VOID, f"no member owns the scope {scope}")
        if home.name == instance.organisation:
            return _by_home(home.name, scope)
        return self.granted(instance, scope, name, verb, home, now_ms)

    def granted(
        self,
        instance: Instance,
        scope: str,
        name: Optional[str],
        verb: str,
        home: Organisation,
        now_ms: Optional[int] = None,
    ) -> Ruling:
        """Decides the same by the grants of `home` alone. So it also decides about guests: users
        of `instance` who work at the Rucio of `home` (R9.2)."""
        refused = f"{home.name} has not granted {instance.name} the verb {verb} there"
        for given in self.past.grants_of(home, scope):
            if _covers(given.grant, instance, scope, name, (verb,)):
                if given.has_ended(now_ms):  # its home revokes it then, too
                    refused = f"the grant {given.name} of {home.name} has ended"
                elif given.revocations:
                    refused = f"{home.name} has revoked its grant {given.name}"
                else:
                    return Ruling(EFFECTIVE, f"granted by {home.name}, {given.name}")
        return Ruling(VOID, refused)

    def may_say(self, instance: Instance, key: Key, retract: bool, value: Any) -> bool:
        """Tells whether a statement would be valid, or wait for the home, if `instance` made it now
        and had seen everything that is here."""
        owner, scope = owner_of(key), scope_of(key)
        if owner is not None and owner != instance.name:
            return False
        if scope is None:  # it is about an RSE of its own
            return True
        home = self.charter.home(scope)
        if home is None:
            return False
        if home.name == instance.organisation:
            return True
        return any(
            self.may(instance, scope, name_for_prefix(key), verb).effective for verb in verbs_for(key, retract, value)
        )

    def granted_scopes(self, instance: Instance, scope: Optional[str] = None) -> set[str]:
        """Returns the scopes of other organisations in which `instance` may state more than its
        replicas. If `scope` is given, no other is examined."""
        unrevoked = (given.grant for given in self.grants_to(instance, scope) if not given.revocations)
        return {grant.scope for grant in unrevoked if not WRITING_VERBS.isdisjoint(grant.verbs)}

    def grants_to(self, instance: Instance, scope: Optional[str] = None) -> Iterator[RecordedGrant]:
        """Yields what other organisations have granted `instance` in their scopes, revoked grants
        included; only those in `scope`, if it is given."""
        return (
            given
            for home in self.charter.organisations
            if home.name != instance.organisation
            for given in self.past.grants_of(home, scope)
            if given.grant.to == instance.name and self.charter.home(given.grant.scope) == home
        )

    def may_count(self, author: bytes, key: Key) -> bool:
        """Tells whether any statement of `author` about `key` can be valid: its organisation is the
        home, or its instance has had a grant. If not, the store need not search its log."""
        instance, owner, scope = self.charter.by_author(author), owner_of(key), scope_of(key)
        if instance is None or owner not in (None, instance.name):
            return False
        return scope is None or self._can_write_in(instance, scope)

    def _can_write_in(self, instance: Instance, scope: str) -> bool:
        """Tells whether `instance` is of the scope's home, or has ever had a grant there. The
        answer is cached."""
        if (instance.name, scope) not in self._writers:
            home = self.charter.home(scope)
            grants = (given.grant for given in self.past.grants_of(home, scope)) if home is not None else ()
            granted = any((grant.to, grant.scope) == (instance.name, scope) for grant in grants)
            self._writers[instance.name, scope] = granted or self.charter.is_home(instance, scope)
        return self._writers[instance.name, scope]

    def silences(self, key: Key, retract: Slot, asserted: Slot) -> bool:
        """Tells whether a Retract silences an Assert that it had seen (R3.4).

        A Retract of the home does. One of a grantee silences only Asserts of its own instance,
        unless the grant includes 'remove'.
        """
        instance, other = self.charter.by_author(retract.dot.author), self.charter.by_author(asserted.dot.author)
        if instance is None or other is None or instance.name == other.name:
            return True
        scope = scope_of(key)
        home = self.charter.home(scope) if scope is not None else None
        if scope is None or home is None:
            return False
        return home.name == instance.organisation or self._granted(key, retract, scope, home, (REMOVE,)).effective

    # ---- order

    def position(self, key: Key, slot: Slot) -> tuple[object, ...]:
        """Returns a sort key for a statement: when the home made it, or first saw it (R3.6).

        Two grantees of atlas register the same file name with different checksums. The statement
        that atlas saw first has the least position, and gives the file its identity.
        """
        scope = scope_of(key)
        return (*self._acknowledged(self.charter.home(scope) if scope is not None else None, slot), slot.order)

    def doi_position(self, doi: str, slot: Slot) -> Position:
        """Returns when the organisation that owns the prefix of `doi` made the statement, or first
        saw it (R6.6)."""
        return self._acknowledged(self.charter.doi_home(doi), slot)

    # ---- leaves

    def _acknowledged(self, home: Optional[Organisation], slot: Slot) -> Position:
        """Returns when `home` made the statement, or first saw it."""
        if home is None:
            return NEVER
        author = self.charter.by_author(slot.dot.author)
        if author is not None and author.organisation == home.name:
            return (slot.stamp, False)
        seen = self.past.first_seen(home, slot.dot)
        return NEVER if seen is None else (seen, True)

    def _granted(self, key: Key, slot: Slot, scope: str, home: Organisation, verbs: Sequence[str]) -> Ruling:
        """Decides whether a grant of `home` allows a statement of another organisation. Its author
        must have seen the grant, and each revocation must have seen the statement."""
        instance = self.charter.by_author(slot.dot.author)
        assert instance is not None
        if not verbs:
            return Ruling(VOID, f"only {home.name} can publish this about scope {scope}")
        refused = f"{home.name} has not granted {instance.name} the verb {' or '.join(verbs)} in scope {scope}"
        for given in self._grants(instance, key, scope, home, verbs):
            if not self.past.saw(slot.dot, given.dot):
                refused = f"{instance.name} had not seen the grant {given.name} of {home.name} when it published this"
                continue
            unseen = [revocation for revocation in given.revocations if not self.past.saw(revocation, slot.dot)]
            if not unseen:
                return Ruling(EFFECTIVE, f"granted by {home.name}, {given.name}")
            refused = f"{home.name} had not seen this when it revoked its grant {given.name}"
        return Ruling(VOID, refused)

    def _grants(
        self, instance: Instance, key: Key, scope: str, home: Organisation, verbs: Sequence[str]
    ) -> Iterator[RecordedGrant]:
        """Yields the grants of `home` that cover the statement, revoked ones included."""
        return (
            given
            for given in self.past.grants_of(home, scope)
            if _covers(given.grant, instance, scope, name_for_prefix(key), verbs)
        )


def owner_of(key: Key) -> Optional[str]:
    """Returns the only instance that can make statements about `key`, if it is about an RSE or
    replica (R3.1); else None."""
    # A key is a tuple: (REPLICA, scope, name, instance, rse) or (RSE, instance, rse). The key of a
    # field is (ATTRIBUTE, field, *key of its fact).
    tag = key[2] if key[0] == ATTRIBUTE else key[0]
    return key[-2] if tag in (RSE, REPLICA) else None  # both end with the instance and its RSE


def _covers(grant: Grant, instance: Instance, scope: str, name: Optional[str], verbs: Sequence[str]) -> bool:
    """Tells whether `grant` gives `instance` one of `verbs` on the DID `name`. For a link, that is
    the name of the parent (`name_for_prefix`). None stands for the scope itself, which only a grant
    without a prefix covers."""
    return (
        grant.to == instance.name
        and grant.scope == scope
        and (grant.prefix == "" or (name is not None and name.startswith(grant.prefix)))
        and any(verb in grant.verbs for verb in verbs)
    )


@lru_cache(maxsize=256)
def _by_home(home: str, scope: str) -> Ruling:
    """Returns the ruling on a statement of the home. Nearly all statements get this one."""
    return Ruling(EFFECTIVE, f"{home} is the home of scope {scope}")
