"""Tries all short histories of a world, or random ones. A failure has the shortest history that was
found for it."""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, NamedTuple, Optional

from tests.support import released
from tests.support.histories.acts import HOME, parse
from tests.support.histories.members import Template, members, start_node, thresholds
from tests.support.histories.old_node import old_node
from tests.support.histories.player import BrokenPromise, FaultOfOldRelease, Player
from tests.support.histories.snapshots import Snapshots
from tests.support.histories.worlds import WORLDS

History = tuple[str, ...]

WALK_ACTS = 20
RUN_CHANCE = 0.35
"""How often the nodes run after an act of a walk."""
REUSE_CHANCE = 0.4
"""How often the name of an erased DID is used again before the nodes run."""
WEIGHTS = {
    **dict.fromkeys(("attach", "close", "reopen", "publish", "create", "undo", "begin-undo"), 4),
    **dict.fromkeys(("detach", "suspend", "back-up", "upgrade", "allow", "restore", "document", "doi"), 3),
    **dict.fromkeys(("grant-write", "revoke", "hold"), 8),
    **dict.fromkeys(("put", "grant-publish", "grant-remove"), 2),
}
"""How much more often than others a walk chooses these verbs, lest its world fall empty."""


class Failure(NamedTuple):
    world: str
    is_bulk: bool
    history: History
    reason: str
    through: str = ""

    def __str__(self) -> str:
        option = "--bulk " if self.is_bulk else ""
        command = (
            f"python -m tests.support.histories replay {self.through}{option}{self.world} '{', '.join(self.history)}'"
        )
        return f"{self.reason}\n    {command}"


class Search(ExitStack):
    """Holds the databases of one world while histories are tried in it."""

    through = ""
    """The option that chooses this kind of search."""

    def __init__(self, name: str, template: Template, is_bulk: bool = False) -> None:
        super().__init__()
        self._name, self._world, self._template, self._is_bulk = name, WORLDS[name], template, is_bulk
        self.enter_context(thresholds(is_bulk))
        self._old_node = self.enter_context(old_node(self._world.release)) if self._world.release else None
        self._databases = self.enter_context(ExitStack())
        self._start: Any = None
        self.checks_reports = False
        """Whether the histories also check what `nsync did status` says."""
        self.histories = 0
        """How many histories were checked."""
        self.verbs: set[str] = set()
        """The verbs that were done."""
        self.situations: set[str] = set()
        """The situations that were reached."""

    def _begin(self) -> Player:
        """Returns a player in the starting state."""
        if self._start is not None:
            self._player.go_back(self._start)
            for instance in self._player.instances.values():
                start_node(instance, self._world, instance.bridge.charter)
            return self._player

        self._databases.close()
        self._player = self._new_player()
        for act in (*self._world.start.split(", "), "run"):
            assert self._player.do(act), f"the start of {self._name} cannot {act}"
        self._player.situations, self._player.checks_reports = self.situations, self.checks_reports
        if self._player.snapshots:
            self._start = self._player.save()
        return self._player

    def _new_player(self) -> Player:
        instances = self._databases.enter_context(members(self._world, self._template))
        snapshots = {}
        if self._old_node is not None:
            released.remove_nsync(instances[HOME].engine)
            self._old_node(instances[HOME], "install")
        elif self._template.server is None:
            for name, instance in instances.items():
                snapshots[name] = self._databases.enter_context(closing(Snapshots(instance.path)))
        return Player(self._world, instances, snapshots, self._old_node)

    def _failure(self, history: Sequence[str], error: Exception) -> Failure:
        reason = str(error) if isinstance(error, BrokenPromise) else repr(error)
        return Failure(self._name, self._is_bulk, tuple(history), reason, self.through)

    # ---- one history

    def replay(self, history: str) -> Optional[Failure]:
        """Plays a history. Raises ValueError if one of its acts is not possible."""
        self.histories += 1
        player, acts = self._begin(), list(filter(None, history.split(", ")))
        try:
            for act in acts:
                if not player.do(act):
                    raise ValueError(f"'{act}' is not possible in '{history}'")
            player.finish()
        except BrokenPromise as error:
            return self._failure(acts, error)
        return None

    def _attempt(self, history: Iterable[str]) -> Optional[Failure]:
        """Plays those acts that are possible."""
        player, done = self._begin(), []
        try:
            for act in history:
                done.append(act)
                if player.do(act):
                    self.verbs.add(parse(act).verb)
                else:
                    done.pop()
            player.finish()
        except FaultOfOldRelease:
            return self._attempt([*done[:-1], "upgrade"])
        except Exception as error:
            return self._failure(done, error)
        return None

    # ---- random walks

    def walk(self, seed: int) -> Optional[Failure]:
        self.histories += 1
        failure = self._attempt(self._random_acts(random.Random(f"{self._name} {seed}")))
        return None if failure is None else self._shortest(failure)

    def _random_acts(self, rng: random.Random) -> Iterator[str]:
        for _ in range(WALK_ACTS):
            possible = list(filter(self._player.is_possible, self._world.all_acts))
            (act,) = rng.choices(possible, [WEIGHTS.get(parse(act).verb, 1) for act in possible])
            yield act
            if parse(act).verb == "erase" and rng.random() < REUSE_CHANCE:
                yield act.replace("erase", "create")
            if rng.random() < RUN_CHANCE:
                yield "run"

    def _shortest(self, failure: Failure) -> Failure:
        """Leaves out acts, first several at once, while the history still fails."""
        for size in (6, 2, 1):
            start = 0
            while start < len(failure.history):
                shorter = self._attempt(failure.history[:start] + failure.history[start + size :])
                if shorter is not None and len(shorter.history) < len(failure.history):
                    failure = shorter
                else:
                    start += size
        return failure

    # ---- all short histories

    def explore(self, depth: int, journal: Optional[Path] = None) -> Iterator[Failure]:
        """Tries all histories of up to `depth` acts, with and without a run after each, shortest
        first. A history is not continued if it fails, or ends in a state that another has reached.

        `journal` lists the histories whose last acts have all passed. They are not tried again.
        """
        passed = {}
        if journal is not None and journal.exists():
            passed = dict(line.split("\t") for line in journal.read_text(encoding="utf-8").splitlines())
        player = self._begin()
        self._seen = player.checked_states = {player.fingerprint()}
        level: dict[History, Any] = {(): player.save()}
        for _ in range(depth - 1):
            parents, level = level, {}
            for history, saved in parents.items():
                yield from self._continue(history, saved, level)
        for history, saved in level.items():
            words, count_before = ", ".join(history), self.histories
            if words in passed:
                self.histories += int(passed[words])
            elif failures := list(self._continue(history, saved, None)):
                yield from failures
            elif journal is not None:
                with journal.open("a", encoding="utf-8") as file:
                    file.write(f"{words}\t{self.histories - count_before}\n")
        player.checked_states = ()

    def _continue(self, history: History, saved: Any, level: Optional[dict[History, Any]]) -> Iterator[Failure]:
        """Tries each act after `history`. Adds the new states to `level`, unless it is the last."""
        self._player.go_back(saved)
        for act in list(filter(self._player.is_possible, self._world.all_acts)):
            self._player.go_back(saved)
            try:
                states = self._new_states((*history, act), saves=level is not None)
            except Exception as error:
                yield self._failure((*history, act), error)
            else:
                if level is not None:
                    level.update(states)

    def _new_states(self, history: History, saves: bool) -> dict[History, Any]:
        """Does the last act of `history`, and checks it. Returns the states before and after the
        run, as far as they are new."""
        player, states = self._player, {}
        if not player.do(history[-1]):
            return states
        self.verbs.add(parse(history[-1]).verb)
        before_run = None
        if player.now.writer is not None:
            before_run = player.fingerprint()
            if before_run in self._seen:
                return states
            states[history] = player.save() if saves else None
            history = (*history, "run")
            player.run()
        self.histories += 1
        after_run = player.fingerprint()
        is_new = after_run not in self._seen
        self._seen.update((before_run, after_run))
        if is_new:
            if after_run != before_run:
                states[history] = player.save() if saves else None
            player.audit()
        return states
