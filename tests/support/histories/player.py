"""Plays one history in a world, and compares each run of the nodes with the model.

Writers take turns: the nodes run before a user of another instance acts. What concurrent statements
mean is a question of the merge, which has its own reference.
"""

from __future__ import annotations

import re
from collections.abc import Container, Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, Optional
from unittest.mock import patch

from sqlalchemy import text

from nsync.core.charter.verbs import VERB_SETS
from nsync.core.log.segment import decode_frame
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Attribute
from nsync.core.namespace.ops import Assert, Retract, Statement, decode_op
from nsync.rucio_bridge.capture.audit import OWN_BRANCH_PAUSE_MS
from nsync.rucio_bridge.outgoing import publish_limit
from nsync.store import withdrawn, withheld
from nsync.store.sql import lock_waits
from tests.models.reference.bridge import (
    DID,
    LINK,
    OPEN,
    REPLICA,
    STATE,
    SUSPENDED,
    Fact,
    Facts,
    Model,
    about,
    as_shared,
    names,
    records,
)
from tests.models.reference.grantee import Grantee, for_readers_of
from tests.support.bridge import foreign_links
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import REFUSALS, Instance, install, settle
from tests.support.databases.polled import ask_for_audit
from tests.support.histories import acts, facts, reports
from tests.support.histories.acts import HOME, OTHER, OTHER_SCOPE, PEER, SCOPE, SECOND, SHARED_SCOPE, USER_ACTS, Act
from tests.support.histories.members import start_node
from tests.support.histories.old_node import OldNode
from tests.support.histories.situations import situations
from tests.support.histories.snapshots import Snapshot, Snapshots
from tests.support.histories.worlds import World

_VALUE = re.compile(r"10\.5072/\w+-of-\w+")
_WITHDRAWALS, _UNDOINGS = ("withdraw", "begin-withdrawal"), ("undo", "begin-undo")
_GRANTS = {f"grant-{name}": VERB_SETS.get(name, (name,)) for name in ("replica", "write", "publish", "remove")}
_BESIDE_PARKED = ("set", "unset", "set-json", "create", "restart", "revoke", *_GRANTS)
"""The acts whose meaning does not depend on the rows that a parked changeset has yet to write."""


class BrokenPromise(AssertionError):
    """nsync differs from the model."""


class FaultOfOldRelease(Exception):
    """The older release differs from the model, which can then judge no more of this history."""


class _Interrupted(Exception):
    """Ends a command after its first transaction."""


class Backup(NamedTuple):
    tables: Snapshot
    model: Model
    shared_since: Facts


class Progress(NamedTuple):
    """Holds all that a history has left outside the databases."""

    model: Model
    rows: Mapping[str, Facts]
    """The rows of each instance."""
    writer: Optional[str] = None
    """The instance whose users have acted since the last run."""
    unfinished: tuple[Model, ...] = ()
    """The models before the interrupted commands since the last run."""
    frames: frozenset[bytes] = frozenset()
    statements: tuple[Statement, ...] = ()
    backup: Optional[Backup] = None
    is_restored: bool = False
    grantee: Grantee = Grantee()
    held_at: Optional[str] = None
    """The instance at which changesets have met a held row, and are not tried again yet."""


class Player:
    """Does acts to the instances of a world and to the model."""

    def __init__(
        self,
        world: World,
        instances: Mapping[str, Instance],
        snapshots: Mapping[str, Snapshots],
        old_node: Optional[OldNode] = None,
    ) -> None:
        self.world, self.instances, self.home = world, instances, instances[HOME]
        self.snapshots, self._old_node = snapshots, old_node
        self._actors = [instance for name, instance in instances.items() if name != PEER]
        self._writers = {acts.parse(words).instance for words in world.acts}
        self.now = Progress(Model(files_max=world.files_max), dict.fromkeys(instances, frozenset()))
        self._set(grantee=Grantee(frozenset(world.grant)))
        self.checked_states: Container[Hashable] = ()
        """The fingerprints of the states that need not be sent to the peer again."""
        self.situations: set[str] = set()
        """Takes the situations that the runs reach."""
        self.checks_reports = False
        """Whether each run also checks what `nsync did status` says, which is slow."""
        self._set_model(in_shared_scope=self._in_shared_scopes([SHARED_SCOPE]))

    @property
    def model(self) -> Model:
        return self.now.model

    def _set(self, **changes: object) -> None:
        self.now = self.now._replace(**changes)

    def _set_model(self, **changes: object) -> None:
        self._set(model=self.model._replace(**changes))

    # ---- going back

    def save(self) -> tuple[Progress, dict[str, Snapshot]]:
        return self.now, {name: snapshots.save() for name, snapshots in self.snapshots.items()}

    def go_back(self, saved: tuple[Progress, dict[str, Snapshot]]) -> None:
        self.now, tables = saved
        for name, snapshots in self.snapshots.items():
            snapshots.restore(tables[name])

    def fingerprint(self) -> Hashable:
        """Returns what the future of a single writer depends on, without times and ids."""
        standing, unaccepted = {}, set()
        for statement in self.now.statements:
            key = statement.key
            standing.pop(key, None)
            if isinstance(statement, Assert):
                standing[key] = repr(statement.value)
            if isinstance(key, Attachment):
                unaccepted.add(key)
            elif isinstance(key, Attribute) and key.field == fields.CLOSED:
                unaccepted = {link for link in unaccepted if link.parent != key.fact}
        notes = self.home.query(
            "SELECT kind, a, b, c, d FROM nsync_outbox UNION SELECT code, key, '', '', '' FROM nsync_withheld"
            " UNION SELECT 'parked', scope, name, '', '' FROM nsync_parked"
        )
        said = frozenset((key, value, key in unaccepted) for key, value in standing.items())
        return hash((self.model, said, frozenset(notes)))

    # ---- acts

    def is_possible(self, words: str) -> bool:
        act, model = acts.parse(words), self.model
        if act.verb in USER_ACTS:
            return acts.is_possible(act, self.now.rows[act.instance])
        if act.verb in _WITHDRAWALS:
            return str(act.dids[0]) in model.ever_shared - model.withdrawn
        if act.verb in _UNDOINGS:
            return str(act.dids[0]) in model.withdrawn
        if act.verb == "hold":
            return self.now.writer not in (None, act.instance) and self.now.held_at is None
        if act.verb in _GRANTS:
            return not self.now.grantee.verbs.issuperset(_GRANTS[act.verb])
        is_shared = f"{SCOPE}:d1" in model.in_shared_scope
        return {
            "run": True,
            "restart": True,
            "revoke": bool(self.now.grantee.verbs),
            "repair": bool(self.now.grantee.extra or self.now.grantee.missing),
            "audit": self._old_node is None,
            "share": not is_shared,
            "unshare": is_shared,
            "allow": bool(model.too_large()),
            "back-up": True,
            "restore": self.now.backup is not None,
            "upgrade": self._old_node is not None,
        }[act.verb]

    def do(self, words: str) -> bool:
        """Does an act, and tells whether that was possible. Raises BrokenPromise."""
        act = acts.parse(words)
        if self._needs_a_run(act):
            self.run()
        if not self.is_possible(words):
            return False
        if act.verb in USER_ACTS:
            return self._use_rucio(act)
        if act.verb == "hold":
            self._hold(act)
        elif act.verb in _GRANTS:
            self._grant(_GRANTS[act.verb])
        elif act.dids:
            self._withdraw(act)
        else:
            getattr(self, act.verb.replace("-", "_"))()
        return True

    def _needs_a_run(self, act: Act) -> bool:
        if self.now.held_at is not None and act.verb not in _BESIDE_PARKED:
            return True
        if act.verb in acts.DAEMON_ACTS:  # they would wipe out the traces of users
            return self.now.writer is not None
        return bool(act.dids) and act.verb != "hold" and self.now.writer not in (None, act.instance)

    def finish(self) -> None:
        """Makes the checks with which each history ends."""
        if self._old_node is not None:
            self.upgrade()
        self.audit()

    def _use_rucio(self, act: Act) -> bool:
        instance, before = self.instances[act.instance], self.now.rows[act.instance]
        with suppress(*REFUSALS):
            USER_ACTS[act.verb](instance, *act.dids)
        after = facts.rows_at(instance)
        if after == before and act.verb != "mirror":
            return False
        self._set(rows={**self.now.rows, act.instance: after}, writer=act.instance)
        if act.instance == OTHER:
            grantee, after = self.now.grantee.after_act(self.model, before, after, act.verb in acts.DAEMON_ACTS)
            self._set(grantee=grantee)
        self._set(model=self.model.after_act(before, after, act.instance))
        if (
            act.instance == OTHER
            and self.world.runs_after_removals
            and act.verb in ("detach", "unset", *acts.DAEMON_ACTS)
        ):
            self.run()
        return True

    def _grant(self, verbs: Sequence[str]) -> None:
        self._run_if_needed()
        foreign_links.grant(self.home, OTHER, SCOPE, verbs)
        self._set(grantee=self.now.grantee._replace(verbs=self.now.grantee.verbs.union(verbs)))
        self.run()

    def revoke(self) -> None:
        self._run_if_needed()
        foreign_links.revoke(self.home, SCOPE)
        self._set(grantee=self.now.grantee._replace(verbs=frozenset()))
        self.run()

    def restart(self) -> None:
        start_node(self.instances[OTHER], self.world, self.home.bridge.charter)
        self.instances[OTHER].bridge.share([])

    def repair(self) -> None:
        """Runs `nsync diff --repair` at cms, which must bring back all that it lacks. A DID that
        its users have suspended stays as it is."""
        self._run_if_needed()
        suspensions = {fact for fact in self.now.grantee.extra if (fact.kind, fact.value) == (STATE, SUSPENDED)}
        self.instances[OTHER].bridge.repair_drift(None, self.home.now_ms)
        self.run()
        lacking = (fact for fact in self.model.shared - self.now.rows[OTHER] if fact.kind != REPLICA)
        suspended = {fact.name for fact in suspensions}
        lacking = (fact for fact in lacking if fact.kind == LINK or fact.name not in suspended)
        self._require_none("after a repair, cms lacks", lacking)
        self._require_none("a repair has lifted", suspensions - self.now.rows[OTHER])

    def _hold(self, act: Act) -> None:
        """Lets the nodes run while a session holds a row."""
        with self.instances[act.instance].session() as session, patch.object(lock_waits, "LONG_WAIT_S", 0.02):
            session.execute(text("UPDATE dids SET accessed_at = now() WHERE name = :name"), {"name": act.dids[0].name})
            self.run(held_at=act.instance)

    def _withdraw(self, act: Act) -> None:
        """Withdraws a DID or undoes that. These commands drain too."""
        instance, (did,), is_undo = self.instances[act.instance], act.dids, act.verb in _UNDOINGS
        if self.world.is_polled:
            self._run_if_needed()
        instance.now_ms += 1000
        self._set_model(withdrawn=self.model.withdrawn ^ {str(did)})
        self._set(writer=act.instance)
        if act.verb.startswith("begin-"):
            go_on = instance.bridge.publisher.continue_withdrawal

            def interrupt(tx: Any, *arguments: Any) -> Any:
                if is_undo and withdrawn.among(tx.connection, [did]):  # it first finishes the withdrawal
                    return go_on(tx, *arguments)
                raise _Interrupted

            with patch.object(instance.bridge.publisher, "continue_withdrawal", interrupt), suppress(_Interrupted):
                withdraw(instance, did, is_undo)
            self._set(unfinished=(*self.now.unfinished, self.model), model=self.model.after_run())
            return
        if self._old_node is None:
            withdraw(instance, did, is_undo)
        else:
            self._old_node(instance, act.verb, *did.names)
        self.run()

    def share(self) -> None:
        self._share([SHARED_SCOPE, SCOPE])

    def unshare(self) -> None:
        self._run_if_needed()
        self._share([SHARED_SCOPE])

    def _share(self, scopes: Sequence[str]) -> None:
        self.home.bridge.share(scopes)
        self._set_model(in_shared_scope=self._in_shared_scopes(scopes))
        self._set(writer=HOME)

    def _in_shared_scopes(self, scopes: Sequence[str]) -> frozenset[str]:
        """Returns the DIDs whose scope is shared by the instance that creates them. A grantee
        shares a granted scope, and the second instance shares none."""
        shared_by = {HOME: scopes, OTHER: [SCOPE], SECOND: []}
        made = [
            act for act in map(acts.parse, (*self.world.start.split(", "), *self.world.acts)) if act.verb == "create"
        ]
        return frozenset(str(did) for act in made for did in act.dids if did.scope in shared_by[act.instance])

    def allow(self) -> None:
        """Allows all that the publish limit has paused."""
        self._run_if_needed()
        for fact in facts.withheld_at(self.home, withheld.TOO_MANY):
            with self.home.bridge.database.writing_rucio() as tx:
                publish_limit.allow(tx, fact.child if isinstance(fact, Attachment) else fact)
        self._set_model(files_max=None)
        self.run()
        self._set_model(files_max=self.world.files_max)

    def back_up(self) -> None:
        self._run_if_needed()
        self._set(backup=Backup(self.snapshots[HOME].save(), self.model, self.model.shared))

    def restore(self) -> None:
        """Puts the backup in place. The node audits it before it hears from the peer."""
        self._run_if_needed()
        backup = self.now.backup
        self.snapshots[HOME].restore(backup.tables)
        self._read_rows([self.home])
        start_node(self.home, self.world, self.home.bridge.charter)
        ask_for_audit(self.home)
        self._set(model=self.model.after_restore(backup.model, backup.shared_since), is_restored=True)
        self.run()

    def upgrade(self) -> None:
        self._old_node = None
        install(self.home.path)
        start_node(self.home, self.world, self.home.bridge.charter)
        self.home.bridge.share([])
        self.run()

    # ---- runs of the nodes

    def audit(self) -> None:
        self._run_if_needed()
        stated = self._audited()
        if len(self._writers) > 1 and {getattr(statement.key, "field", "") for statement in stated} == {fields.CLOSED}:
            stated = self._audited()  # a row is still open although its record was closed for another writer
        if stated:
            raise BrokenPromise(f"an audit states {stated}")

    def _audited(self) -> list[Statement]:
        for instance in self._actors:
            ask_for_audit(instance)
        return self.run()

    def _run_if_needed(self) -> None:
        if self.now.writer is not None:
            self.run()

    def run(self, held_at: Optional[str] = None) -> list[Statement]:
        """Lets all nodes work, and checks each promise. Returns the new statements."""
        before = self.now
        if before.writer == HOME:
            self._check_reports()
        self._set(held_at=held_at)
        self._run_model()
        self._work()
        stated = self._new_statements()
        self._read_rows(self._actors)
        if self._old_node is not None:
            self._update_peer()
            if self.now.rows[PEER] != self.model.shared or self.now.rows[HOME] != before.rows[HOME]:
                raise FaultOfOldRelease
            return stated

        if OTHER in self.instances:
            has_written = before.writer == OTHER
            self._set(grantee=self.now.grantee.after_run(before.model, self.model, self.now.rows[OTHER], has_written))
        self._check_log(stated, before)
        self._check_home(before.rows[HOME])
        if self.checked_states and self.fingerprint() in self.checked_states:
            return stated
        if stated:
            self._check_reports()
            self._update_peer()
            self._check_readers(PEER)
        self._require_equal("the peer", self.now.rows[PEER], self.model.shared)
        self._check_reports(has_arrived=True)
        self._check_withheld()
        for instance in self._actors:
            self._check_readers(instance.name)
        return stated

    def _run_model(self) -> None:
        if OTHER in self.instances:
            self._set(model=self.now.grantee.before_run(self.model, self.now.rows[OTHER], f"{OTHER.upper()}_DISK"))
        model, backup = self.model.after_run(), self.now.backup
        self.situations.update(situations(self.model, model))
        if self.now.writer == SECOND:
            # The home's rows of what another instance takes back are left over (R5.7).
            left = {fact for fact in self.model.shared - model.shared if f"{SCOPE}:f3" not in fact.dids}
            model = model._replace(rows=model.rows - left)
        if backup is not None:
            backup = backup._replace(shared_since=backup.shared_since | model.shared)
        self._set(model=model, backup=backup, writer=None, unfinished=())

    def _work(self) -> None:
        now_ms = max(instance.now_ms for instance in self.instances.values())
        for instance in self.instances.values():
            instance.now_ms = now_ms
        if self._old_node is not None:
            self._old_node(self.home, "run")
        elif self.now.is_restored:
            settle(list(self.instances.values()))
            for instance in self.instances.values():  # the audit after a second branch of the own log pauses
                instance.now_ms += OWN_BRANCH_PAUSE_MS
            settle(list(self.instances.values()))
        elif len(self._actors) > 1:
            settle(self._actors)
            if OTHER in self.instances:
                self.instances[OTHER].bridge.update_grants([], now_ms)
                # A change of a DID that its daemons have erased is parked until a repair (R7.6).
                if names(self.now.grantee.missing) and self.instances[OTHER].bridge.count_parked():
                    self.instances[OTHER].bridge.repair_drift(None, now_ms)
            for instance in self._actors if self.now.held_at is None else ():
                instance.bridge.retry_parked(instance.now_ms)
            settle(self._actors)
        else:
            self.home.work()
        if self.world.is_polled:
            ask_for_audit(self.home)
            self.home.work()

    def _new_statements(self) -> list[Statement]:
        frames = [frame for frame in self.home.frames() if frame not in self.now.frames]
        decoded = [part for frame in frames for op in decode_frame(frame).ops for part in decode_op(op)]
        stated = [part for part in decoded if isinstance(part, (Assert, Retract))]
        self._set(frames=self.now.frames.union(frames), statements=(*self.now.statements, *stated))
        return stated

    def _update_peer(self) -> None:
        peer = self.instances[PEER]
        peer.now_ms = max(instance.now_ms for instance in self.instances.values())
        peer.fetch(self.home)
        peer.work()
        self._read_rows([peer])

    def _read_rows(self, instances: Iterable[Instance]) -> None:
        self._set(rows={**self.now.rows, **{instance.name: facts.rows_at(instance) for instance in instances}})

    # ---- promises

    def _check_log(self, stated: Sequence[Statement], before: Progress) -> None:
        allowed = {fact for model in (before.model, *before.unfinished) for fact in self.model.may_be_asserted(model)}
        if self.world.is_polled:  # a poll finds no deleted row, so what has left is shared until the audit
            allowed |= about(as_shared(self.model.rows - self.model.late()), names(before.model.shared))
        subjects, values = {fact._replace(value="") for fact in allowed}, {fact.value for fact in allowed}
        for statement in stated:
            subject = facts.subject_of(statement.key)
            if subject is None or not self._is_judged(subject):
                continue
            field = statement.key.field if isinstance(statement.key, Attribute) else None
            if isinstance(statement, Assert) and field != fields.WITHDRAWN:
                is_allowed = subject in subjects and values.issuperset(_VALUE.findall(repr(statement.value)))
            elif field is None and not before.unfinished:
                is_allowed = self.model.may_be_retracted(subject)
                # cms may retract its own statement of a link, which stays by that of the home.
                is_allowed |= subject in self.now.grantee.missing & self.now.grantee.of_home
            else:
                is_allowed = subject.dids <= self.model.ever_shared
            if not is_allowed:
                raise BrokenPromise(f"the log has {statement}")

    def _check_home(self, rows_before: Facts) -> None:
        if self._writers == {HOME} and not self.now.is_restored:
            self._require_equal("the home's Rucio", self.now.rows[HOME], rows_before)
            return
        for name in self._writers - {OTHER, self.now.held_at}:
            self._require_none(f"the Rucio of {name} lacks", self.model.shared - self.now.rows[name])
        rows = self.now.rows[HOME]  # another writer closes a row that is open here
        lost, gained = (rows_before & self.model.rows) - rows, rows - rows_before - self.model.shared
        made = (act for act in map(acts.parse, self.world.start.split(", ")) if act.verb == "create")
        lost = about(lost, {str(act.dids[0]) for act in made if act.instance == HOME} | names(self.model.shared))
        self._require_none("the home's Rucio has lost", (fact for fact in lost if fact.kind != OPEN))
        self._require_none("the home's Rucio has gained", about(gained, names(self.model.shared)))

    def _check_readers(self, name: str) -> None:
        """Rows that wait, or that cms has changed for itself, may hide data. They never add any."""
        rows, most = self.now.rows[name], self.model.for_readers()
        found = facts.found_by_readers(self.instances[name], rows, through_gate=len(self._actors) > 1)
        self._require_none(f"a reader at {name} has", found - most)
        if name != self.now.held_at:
            grantee = self.now.grantee
            least = for_readers_of(self.model, rows) if name == OTHER and (grantee.extra or grantee.missing) else most
            self._require_none(
                f"a reader at {name} lacks", (fact for fact in least - found if fact.kind in (DID, LINK))
            )

    def _check_reports(self, has_arrived: bool = False) -> None:
        """What the home reports as in effect must be so at the peer. Once all has arrived and
        nothing waits, it must report so. Each DID is asked for as a small and as a large one."""
        if not self.checks_reports or self._old_node is not None:
            return
        model, peer = self.model, self.instances[PEER]
        differing = reports.differing(model, self.home, peer)
        wrong = {did for did, found in differing.items() if any(map(self._is_judged, found))}
        is_settled = has_arrived and not (wrong or model.late() or model.too_large() or self.now.is_restored)
        for links_max in (reports.CONTENT_LINKS, 0):
            for did in reports.said_in_effect(self.home, peer, wrong, links_max):
                self._require_none(f"{did} is reported as in effect, but the peer differs in", differing[did])
            if is_settled and self._actors == [self.home] and (links_max or not self.world.is_polled):
                asked = records(model.shared) | model.withdrawn
                if silent := asked - reports.said_in_effect(self.home, peer, asked, links_max):
                    raise BrokenPromise(f"{sorted(silent)} are not reported as in effect")

    def _check_withheld(self) -> None:
        listed = {
            facts.subject_of(key)
            for name in self._writers
            for key in facts.withheld_at(self.instances[name], withheld.REOPENED)
        }
        self._require_none("the list of late links lacks", self.model.withheld() - listed)
        self._require_none("the list of late links has", listed - self.model.late())
        if "attach" in self.now.grantee.verbs:
            codes = (withheld.STILL_PUBLIC, withheld.BEFORE_GRANT)
            told = {facts.subject_of(key) for code in codes for key in facts.withheld_at(self.instances[OTHER], code)}
            gone = {fact._replace(value="") for fact in self.now.grantee.still_public(self.model)}
            self._require_none("cms is not told that this is still public", gone - told)
        if self.world.files_max is not None:
            paused = facts.withheld_at(self.home, withheld.TOO_MANY)
            if bool(paused) != bool(self.model.too_large()):
                raise BrokenPromise(f"{sorted(self.model.too_large())} are too large, and {paused} are listed")

    def _is_judged(self, fact: Fact) -> bool:
        """Leaves out the own collections of cms, and the replicas of a mirror."""
        is_mirrored = fact.kind == REPLICA and fact.key.startswith(OTHER.upper()) and OTHER not in self._writers
        return not is_mirrored and not fact.name.startswith(f"{OTHER_SCOPE}:")

    def _require_equal(self, who: str, found: Facts, expected: Facts) -> None:
        self._require_none(f"{who} has", found - expected)
        self._require_none(f"{who} lacks", expected - found)

    def _require_none(self, complaint: str, found: Iterable[Fact]) -> None:
        if judged := list(filter(self._is_judged, found)):
            raise BrokenPromise(f"{complaint}: {facts.in_words(judged)}")
