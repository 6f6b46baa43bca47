"""Runs a history of rules and losses beside all of Rucio's daemons, and checks its promises.

A copy is *protected* while a rule has a lock in the state OK on it, at an RSE of this instance.
After every step, each protected copy must still be protected, unless somebody at the same instance
has let it go. This oracle reads only Rucio's tables, and not how nsync keeps a copy.

A transfer that is submitted after its file has left the collection protects nothing: the lock is OK
only until the judge runs.

A closed dataset must have the files that it has at its home, or there is a report: `nsync status`
for a PUBLIC one, and otherwise `nsync conflict list`, `nsync diff` or `nsync did withheld`. No log
may stop, and no error may park a changeset. `run_history` plays a history that a failure prints.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple, Optional

from rucio.core import rule as core_rule

from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.rucio_bridge.diagnosis.drift.compare import Comparison
from nsync.store import withdrawn
from tests.support.bridge import releasing
from tests.support.bridge.curating import key, settle_and_compare, verdict, withheld_at
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import REFUSALS, ROOT, Instance, settle
from tests.support.fixed_keys import CHARTER
from tests.support.scenarios import daemons, invariants
from tests.support.scenarios.steps import Story, dids_of
from tests.support.scenarios.user_actions import DAEMONS, Act, do

EVERY_DAEMON = (
    *("minos", "necromancer", "undertaker", "judge_cleaner", "judge_evaluator", "judge_repairer"),
    *("conveyor", "abacus", "transmogrifier", "reaper"),
)
"""In this order, what one daemon leaves is mostly done by a later one."""

_IS_LOCAL = "NOT EXISTS (SELECT 1 FROM rse_attr_map a WHERE a.rse_id = s.id AND a.key = 'nsync_origin')"
_PROTECTED = (
    "SELECT l.rule_id, s.rse, l.scope, l.name FROM locks l JOIN rses s ON s.id = l.rse_id"
    " JOIN replicas r ON r.scope = l.scope AND r.name = l.name AND r.rse_id = l.rse_id"
    f" WHERE l.state = 'O' AND r.state = 'A' AND r.tombstone IS NULL AND {_IS_LOCAL}"
)


class Protected(NamedTuple):
    rule: str
    rse: str
    file: Did


def protected(instance: Instance) -> set[Protected]:
    return {Protected(_hex(rule), rse, Did(*file)) for rule, rse, *file in instance.query(_PROTECTED)}


def _hex(rule: object) -> str:
    return str(rule).replace("-", "")


def contents(instance: Instance) -> dict[Did, set[Did]]:
    found: dict[Did, set[Did]] = {}
    for row in instance.query("SELECT scope, name, child_scope, child_name FROM contents"):
        found.setdefault(Did(*row[:2]), set()).add(Did(*row[2:]))
    return found


def below(instance: Instance, dids: Iterable[Did]) -> set[Did]:
    """Returns `dids`, and all that they hold at any depth."""
    found, children = set(dids), contents(instance)
    while more := {child for did in found for child in children.get(did, ())} - found:
        found |= more
    return found


class DaemonStory(Story):
    """Does the steps of a history, and checks after each one that no copy has lost its rule."""

    def __init__(self, instances: Sequence[Instance]) -> None:
        super().__init__(instances)
        self.cut: set[str] = set()
        self.rules: dict[str, list[str]] = {name: [] for name in self.instances}
        """The ids of the rules of each instance, the oldest first. Steps name their positions."""
        self._let_go: dict[str, set[object]] = {name: set() for name in self.instances}
        """The rules, the files, and the pairs of RSE and file, that people there have let go."""
        self._protected: dict[str, set[Protected]] = {name: set() for name in self.instances}

    def _check(self, who: str, after: str) -> None:
        now, let_go = protected(self.instances[who]), self._let_go[who]
        lost = {one for one in self._protected[who] - now if not {one.rule, one.file, one[1:]} & let_go}
        assert not lost, f"after {after}, these copies of {who} are not protected any more: {sorted(lost)}"
        new = {one for one in now - self._protected[who] if _is_below_its_rule(self.instances[who], one)}
        self.done["foreign copies"] += sum(not one.file.scope.startswith(who) for one in new)
        self._protected[who] = (self._protected[who] & now) | new

    def _at(self, who: str, name: str, what: Callable[[Instance], object]) -> None:
        with suppress(*REFUSALS, ConfigError):
            what(self.instances[who])
            self.done[name] += 1
        self._check(who, name)

    # ---- what people do

    def act(self, act: Act) -> None:
        instance = self.instances[act.who]
        gone = {"detach": [act.other], "delete": [act.on]}.get(act.what, [])
        files, rules = below(instance, gone), _rules_on(instance, gone if act.what == "delete" else [])
        if do(instance, act):
            self._let_go[act.who] |= files | rules
            self.done[act.what] += 1
        self._check(act.who, act.what)

    def add_rule(self, who: str, did: Did, rse: str = "DISK", locked: bool = False, grouping: str = "DATASET") -> None:
        def add(instance: Instance) -> None:
            with instance.session() as session:
                asked = [key(did)], ROOT, 1, rse, grouping, None, None, locked, None
                made = core_rule.add_rule(*asked, session=session)
            self.rules[who] += made

        self._at(who, "add rule", add)

    def end_rule(self, who: str, position: int, unlock: bool, at_once: bool) -> None:
        """Deletes a rule, or ends its lifetime. Rucio refuses to delete a rule that is locked."""

        def end(instance: Instance) -> None:
            for rule in self.rules[who][position : position + 1]:
                with instance.session() as session:
                    if unlock:
                        core_rule.update_rule(rule, {"locked": False}, session=session)
                    if at_once:
                        core_rule.delete_rule(rule, purge_replicas=True, session=session)
                    else:
                        core_rule.update_rule(rule, {"lifetime": -1}, session=session)
                self._let_go[who].add(rule)

        self._at(who, "end rule", end)

    def lose(self, who: str, file: Did, rse: str = "DISK") -> None:
        """Declares a local replica bad."""
        self._let_go[who].add((rse, file))
        self._at(who, "lose", lambda instance: daemons.declare_bad(instance, file.scope, file.name, rse))

    def release(self, who: str, file: Did, last_too: bool) -> None:
        """Does `nsync did release`."""

        def release(instance: Instance) -> None:
            releasing.release(instance, str(file), last_too=last_too)
            self._let_go[who].add(file)

        self._at(who, "release", release)

    def withdraw(self, who: str, did: Did, undo: bool = False) -> None:
        """Does `nsync did withdraw`."""
        self._at(who, "withdraw", lambda at: withdraw(at, did, undo))

    # ---- what daemons do

    def run(self, who: str, daemon: str) -> None:
        instance = self.instances[who]
        if daemon == "undertaker":  # only people at this instance can have set a lifetime
            expired = [Did(*row) for row in instance.query("SELECT scope, name FROM dids WHERE expired_at IS NOT NULL")]
            self._let_go[who] |= below(instance, expired) | _rules_on(instance, expired)
        result = DAEMONS[daemon](instance)
        if daemon == "reaper":
            own = {rse for (rse,) in instance.query(f"SELECT s.rse FROM rses s WHERE {_IS_LOCAL}")}
            assert isinstance(result, list), f"{who} deleted {result}"
            assert {one.rse for one in result} <= own, f"{who} deleted {result}"
            self.done["reaped"] += len(result)
        self._check(who, daemon)

    def run_all(self, who: str) -> None:
        for daemon in EVERY_DAEMON:
            self.run(who, daemon)

    # ---- what nodes and the network do

    def partition(self, *names: str) -> None:
        """Cuts these instances off from all others, and connects the rest."""
        self.cut = set(names)

    def fetch(self, who: str, source: str, seed: int = 0) -> None:
        if not {who, source} & self.cut:
            super().fetch(who, source, seed)

    def work(self, who: str) -> int:
        done = self.instances[who].work()
        self._check(who, "the work of its bridge")
        return done

    def retry(self, who: str) -> None:
        """Does what a node does every half minute."""
        instance = self.instances[who]
        instance.bridge.retry_parked(instance.now_ms)
        self._check(who, "a retry of what is parked")

    def settle(self) -> None:
        self.partition()
        for _ in range(2):
            settle(list(self.instances.values()))
            for who in self.instances:
                self.retry(who)


def _is_below_its_rule(instance: Instance, copy: Protected) -> bool:
    rules = instance.query("SELECT id, scope, name FROM rules")
    return copy.file in below(instance, [Did(*on) for rule, *on in rules if _hex(rule) == copy.rule])


def _rules_on(instance: Instance, dids: Sequence[Did]) -> set[object]:
    return {_hex(rule) for rule, *on in instance.query("SELECT id, scope, name FROM rules") if Did(*on) in dids}


# ---- what must hold at the end


def check_no_log_has_stopped(story: DaemonStory) -> None:
    """What each instance publishes last must arrive, and no error may have parked anything."""
    for name, instance in story.instances.items():
        instance.add_did(name, "last")
    story.settle()
    for name, instance in story.instances.items():
        arrived = {scope for (scope,) in instance.query("SELECT scope FROM dids WHERE name = 'last'")}
        assert arrived == story.instances.keys(), f"{name} has the last changeset only of {arrived}"
        errors = {fact: why for fact, why in instance.parked().items() if "the rows" in why}
        assert not errors, f"at {name} an error has parked {errors}"


def check_closed_datasets_follow_their_homes(story: DaemonStory) -> None:
    """A shared dataset that is closed has the files that it has at its home, or there is a report.

    For a PUBLIC one the report is that of `nsync status`. For others, `nsync conflict list`,
    `nsync diff` or `nsync did withheld` must name it.
    """
    settle_and_compare(list(story.instances.values()))
    closed = {name: _closed_datasets(instance) for name, instance in story.instances.items()}
    for did in sorted(set().union(*closed.values())):
        home = CHARTER.home(did.scope)
        assert home is not None
        at_home = story.instances[home.name]
        is_public = closed[home.name].get(did) == "P"
        with at_home.engine.connect() as connection:
            if withdrawn.among(connection, [did]) or (did.scope.endswith(".private") and not is_public):
                continue  # it is not shared
        for name, instance in story.instances.items():
            here, there = (contents(one).get(did, set()) for one in (instance, at_home))
            if here != there:
                found = verdict(instance, did)
                is_reported = bool(found and found.cause) if is_public else did in _named(instance) | _named(at_home)
                assert is_reported, f"{did} has {sorted(here)} at {name}, and {sorted(there)} at its home"


def _closed_datasets(instance: Instance) -> dict[Did, Optional[str]]:
    """Returns the closed datasets, each with its state as open data."""
    query = (
        "SELECT d.scope, d.name, o.state FROM dids d LEFT JOIN dids_opendata o ON o.scope = d.scope AND o.name = d.name"
        " WHERE d.did_type = 'D' AND NOT d.is_open AND d.scope <> 'nsync.kept'"
    )
    return {Did(scope, name): state for scope, name, state in instance.query(query)}


def _named(instance: Instance) -> set[Did]:
    with instance.bridge.database.reading() as tx:
        differing = [one[0] for one in Comparison(tx).differences()]
    facts = *instance.parked(), *instance.conflicts(), *differing, *(one.fact for one in withheld_at(instance))
    return {did for fact in facts for did in dids_of(fact)}


def check_promises(story: DaemonStory) -> None:
    """Heals the network, lets all daemons finish their work, and checks every promise."""
    for _ in range(2):
        story.settle()
        for who in story.instances:
            story.run_all(who)
    check_no_log_has_stopped(story)
    check_closed_datasets_follow_their_homes(story)
    invariants.check_one_state(story)
    invariants.check_no_orphans_and_no_broken_rows(story)
    invariants.check_counters(story)
