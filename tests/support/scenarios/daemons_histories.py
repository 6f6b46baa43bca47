"""Chooses the steps of random histories for tests/support/scenarios/daemons_steps.py.

Each history begins with copies of foreign data under rules. Then homes lose, detach and erase
files, rules come and go, and instances are cut off, while daemons run in any order.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence

from nsync.core.namespace.keys import Did
from tests.support.fixed_keys import NAMES
from tests.support.scenarios.daemons_steps import DaemonStory
from tests.support.scenarios.histories import COLLECTIONS, Chooser, Step, act, everybody_hears
from tests.support.scenarios.user_actions import CONTAINERS, DAEMONS, DATASETS, TAPE

CHOICES_MAX = 30

FILES = ("f1", "f2", "f3", "f4", "f5")

FIRST_STEPS: Sequence[Step] = (
    act("atlas", "publish", Did("atlas", "d1"), ("f1", "f2", "f3")),
    act("atlas", "dataset", Did("atlas", "d2"), ("f3", "f4")),
    act("atlas", "nest", Did("atlas", "c1"), Did("atlas", "d1")),
    act("atlas", "attach", Did("atlas", "c1"), Did("atlas", "d2")),
    act("atlas", "dataset", Did("atlas.shared", "d1"), ("f1", "f2")),
    act("cms", "publish", Did("cms.private", "d1"), ("f1", "f2")),
    *everybody_hears(),
    *everybody_hears(),
)


class DaemonChooser(Chooser):
    """Chooses the next steps. People mostly change the data of their own instance."""

    story: DaemonStory

    def next(self) -> list[Step]:
        return self.rng.choice(CHOICES)(self, self.rng.choice([*NAMES, "atlas"]))

    def own(self, who: str, names: Sequence[str]) -> list[Did]:
        found = self.there(who, names)
        mine = [did for did in found if did.scope.startswith(who) or did.scope == "atlas.shared"]
        return mine if self.rng.random() < 0.85 else found

    def often(self, who: str, *daemons: str) -> list[Step]:
        """Returns rounds of `daemons`, or sometimes none, so that something comes in between."""
        return [("run", who, daemon) for daemon in daemons] if self.rng.random() < 0.7 else []

    def add_rule(self, who: str) -> list[Step]:
        on = self.pick(self.there(who, (*COLLECTIONS, "f1")))
        where, grouping = self.rng.choice(["DISK", "DISK", TAPE]), self.rng.choice(["ALL", "DATASET", "NONE"])
        copy = self.often(who, self.rng.choice(["conveyor", "conveyor", "submitter"]))
        return [("add_rule", who, on, where, self.rng.random() < 0.5, grouping), *copy] if on else []

    def end_rule(self, who: str) -> list[Step]:
        position = self.pick(range(len(self.story.rules[who])))
        how = self.rng.random() < 0.7, self.rng.random() < 0.5
        ending = [("end_rule", who, position, *how), *self.often(who, "judge_cleaner", "reaper")]
        return [] if position is None else ending

    def lose(self, who: str) -> list[Step]:
        query = "SELECT r.scope, r.name, s.rse FROM replicas r JOIN rses s ON s.id = r.rse_id WHERE r.state = 'A'"
        found = self.pick([row for row in self.ask(who, query) if row[2] in ("DISK", TAPE)])
        return [("lose", who, Did(*found[:2]), found[2]), *self.often(who, "necromancer")] if found else []

    def remove(self, who: str) -> list[Step]:
        what, names, daemons = self.rng.choice(
            [
                ("expire", (*COLLECTIONS, *FILES), ["undertaker"]),
                ("expire", COLLECTIONS, ["undertaker", "judge_cleaner", "undertaker"]),
                ("tombstone", FILES, ["reaper"]),
                ("suspended", DATASETS, []),
            ]
        )
        on = self.pick(self.own(who, names))
        return [act(who, what, on), *self.often(who, *daemons)] if on else []

    def change(self, who: str) -> list[Step]:
        """Detaches or attaches. A closed dataset is opened for that, and closed again."""
        if not (on := self.pick(self.own(who, COLLECTIONS))):
            return []
        edges = self.ask(who, "SELECT scope, name, child_scope, child_name FROM contents")
        held = [Did(*edge[2:]) for edge in edges if Did(*edge[:2]) == on]
        others = [did for did in self.there(who, FILES if on.name in DATASETS else DATASETS) if did not in held]
        what, child = self.rng.choice([("detach", self.pick(held))] * 2 + [("attach", self.pick(others))])
        is_closed = (on.scope, on.name) in self.ask(who, "SELECT scope, name FROM dids WHERE NOT is_open")
        steps = [act(who, what, on, child)] if child else []
        return [act(who, "reopen", on), *steps, act(who, "close", on)] if is_closed else steps

    def make(self, who: str) -> list[Step]:
        scope = self.rng.choice([who, who, "atlas.shared", f"{who}.private"])
        dataset, files = Did(scope, self.rng.choice(DATASETS)), tuple(self.rng.sample(FILES, 2))
        nest = act(who, "nest", Did(scope, self.rng.choice(CONTAINERS)), dataset)
        fill = act(who, self.rng.choice(["publish", "dataset"]), dataset, files)
        return self.rng.choice([[fill], [fill], [nest], [act(who, "close", dataset)]])

    def release(self, who: str) -> list[Step]:
        kept = "SELECT child_scope, child_name FROM contents WHERE scope = 'nsync.kept' AND child_type = 'F'"
        file = self.pick(self.ask(who, kept))
        return [("release", who, Did(*file), self.rng.random() < 0.5)] if file else []

    def withdraw(self, who: str) -> list[Step]:
        on = self.pick(self.own(who, (*COLLECTIONS, *FILES)))
        undo = [*everybody_hears(), ("withdraw", who, on, True)] if self.rng.random() < 0.4 else []
        return [("withdraw", who, on), *undo] if on else []

    def daemon(self, who: str) -> list[Step]:
        return [self.rng.choice([("run", who, self.rng.choice(sorted(DAEMONS))), ("run_all", who), ("retry", who)])]

    def exchange(self, _: str) -> list[Step]:
        return everybody_hears()

    def partition(self, who: str) -> list[Step]:
        return [("partition",) if self.story.cut else ("partition", who)]


CHOICES: Sequence[Callable[[DaemonChooser, str], list[Step]]] = (
    *[DaemonChooser.exchange, DaemonChooser.network, DaemonChooser.daemon] * 2,
    *[DaemonChooser.add_rule, DaemonChooser.lose, DaemonChooser.remove, DaemonChooser.change] * 2,
    DaemonChooser.end_rule,
    DaemonChooser.release,
    DaemonChooser.withdraw,
    DaemonChooser.make,
    DaemonChooser.partition,
)


def choose(story: DaemonStory, rng: random.Random) -> Iterator[Step]:
    """Yields the steps of a random history. Each step is chosen after the one before was done."""
    yield from FIRST_STEPS
    chooser = DaemonChooser(story, rng)
    yield ("add_rule", "cms", Did("atlas", rng.choice(["d1", "c1"])), "DISK", rng.random() < 0.5)
    yield ("run", "cms", "conveyor")
    for who in NAMES:
        yield from chooser.add_rule(who)
    for _ in range(rng.randint(10, CHOICES_MAX)):
        yield from chooser.next()
