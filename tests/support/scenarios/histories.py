"""Runs random histories on three Rucio databases.

A history is a list of steps that can be repeated. The same seed makes the same history on every
machine. Each step is chosen from what exists in the databases at that moment. So Rucio can do most
of what users ask for.
"""

from __future__ import annotations

import random
import tempfile
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Optional, TypeVar

from nsync.core.namespace.keys import Did
from nsync.store.sql import query_cache
from tests.support.databases.prepared import Prepared
from tests.support.fixed_keys import NAMES
from tests.support.scenarios.invariants import check_promises
from tests.support.scenarios.steps import Story
from tests.support.scenarios.user_actions import ARCHIVES, CONTAINERS, DAEMONS, DATASETS, DOIS, FILES, Act

T = TypeVar("T")

CHOICES_MAX = 45
TRIES_MAX = 80
"""How many shorter histories are tried when a history has failed."""

COLLECTIONS = (*DATASETS, *CONTAINERS)
EVERYTHING = (*COLLECTIONS, *FILES)
METADATA: Sequence[tuple[str, Any]] = (
    ("events", 7),
    ("guid", "0123456789abcdef0123456789abcdef"),
    ("campaign", "mc23"),
    ("datatype", "AOD"),
    ("run_number", 42),
    ("project", "data24"),
    ("hidden", True),
    ("obsolete", True),
    ("transient", True),
    ("colour", "red"),
    ("colour", ["a", 1, None]),
    ("energy", 1.5),
    ("energy", 13),
)

# ---- steps

Step = tuple[Any, ...]
"""The name of a method of Story, and its arguments."""


def act(who: str, what: str, on: Did, other: Any = None) -> Step:
    return "act", Act(who, what, on, other)


def hear_everybody(who: str, seed: int = 0) -> list[Step]:
    return [*(("fetch", who, other, seed) for other in NAMES if other != who), ("work", who)]


def everybody_hears() -> list[Step]:
    """Returns steps by which all bridges work, and all instances take what the others have."""
    return [step for who in NAMES for step in (("work", who), *hear_everybody(who))]


FIRST_STEPS: Sequence[Step] = (
    act("atlas", "publish", Did("atlas.shared", "d1"), ("f1", "f2")),
    act("atlas", "nest", Did("atlas.shared", "c1"), Did("atlas.shared", "d1")),
    act("atlas", "draft", Did("atlas.shared", "c1")),
    act("cms", "dataset", Did("cms", "d1"), ("f1", "f2")),
    act("cms", "dataset", Did("cms.private", "d2"), ("f3",)),
    act("cms", "publish", Did("cms.private", "d1"), ("f1",)),
    act("belle2", "nest", Did("belle2.private", "c1"), Did("belle2.private", "d1")),
    *(act("belle2", what, Did("belle2.private", "c1")) for what in ("close", "draft", "public")),
    act("cms", "pack", Did("cms", "a1.zip"), Did("cms", "f3")),
    act("belle2", "tape", Did("belle2", "f1"), 1),
    act("belle2", "dataset", Did("belle2", "d2"), ("f2",)),
)
"""The steps with which every random history begins."""

# ---- the next steps


class Chooser:
    """Chooses the next steps of a history from what exists in the databases."""

    def __init__(self, story: Story, rng: random.Random) -> None:
        self.story, self.rng = story, rng

    def next(self) -> list[Step]:
        return self.rng.choice(CHOICES)(self, self.rng.choice(NAMES))

    def network(self, who: str) -> list[Step]:
        other = self.rng.choice([name for name in NAMES if name != who])
        seed = self.rng.choice([0, 0, 0, 1, 2])
        return self.rng.choice(
            [[("work", who)], [("fetch", who, other)], hear_everybody(who, seed), everybody_hears(), [("restart", who)]]
        )

    def daemon(self, who: str) -> list[Step]:
        return [("run", who, self.rng.choice(sorted(DAEMONS)))]

    def make(self, who: str) -> list[Step]:
        scope = self.rng.choice([*["atlas.shared"] * 6, *[who] * 3, *[f"{who}.private"] * 3])
        files = tuple(self.rng.sample(FILES, self.rng.randint(1, 3)))
        what, names, other = self.rng.choice(
            [
                ("files", FILES, self.rng.choice([1, 1, 1, 2])),
                ("tape", FILES, self.rng.choice([1, 1, 1, 2])),
                ("monotonic", DATASETS, None),
                ("dataset", DATASETS, files),
                ("publish", DATASETS, files),
                ("collection", COLLECTIONS, None),
                ("nest", CONTAINERS, Did(scope, self.rng.choice(COLLECTIONS))),
                ("pack", ARCHIVES, Did(scope, files[0])),
            ]
        )
        return [act(who, what, Did(scope, self.rng.choice(names)), other)]

    def collection(self, who: str) -> list[Step]:
        what = self.rng.choice(["attach", "attach", "detach", "close", "close", "reopen"])
        if what == "detach":
            columns = "scope, name, child_scope, child_name"
            edge = self.pick(
                self.ask(who, f"SELECT {columns} FROM contents UNION ALL SELECT {columns} FROM archive_contents")
            )
            return [act(who, what, Did(*edge[:2]), Did(*edge[2:]))] if edge else []
        if not (on := self.pick(self.there(who, COLLECTIONS))):
            return []
        child = self.pick(self.there(who, FILES if on.name in DATASETS else COLLECTIONS))
        return [act(who, what, on, child or on)]

    def action_on(self, names: Sequence[str], actions: Mapping[str, Sequence[Any]], who: str) -> list[Step]:
        """Returns a step that does one of `actions` to a DID that exists and has one of `names`.
        `actions` has the possible values for each action."""
        what = self.rng.choice(list(actions))
        on = self.pick(self.there(who, names))
        return [act(who, what, on, self.pick(actions[what]))] if on else []

    def unrule(self, who: str) -> list[Step]:
        on = self.pick(self.ask(who, "SELECT scope, name FROM rules"))
        return [act(who, "unrule", Did(*on))] if on else []

    def there(self, who: str, names: Sequence[str]) -> list[Did]:
        """Returns the DIDs with these names in the database of `who`."""
        return [Did(*row) for row in self.ask(who, "SELECT scope, name FROM dids") if row[1] in names]

    def ask(self, who: str, query: str) -> list[tuple[Any, ...]]:
        return sorted(self.story.instances[who].query(query))

    def pick(self, found: Sequence[T]) -> Optional[T]:
        return self.rng.choice(found) if found else None


def _actions_on(names: Sequence[str], **actions: Sequence[Any]) -> Callable[[Chooser, str], list[Step]]:
    return lambda chooser, who: chooser.action_on(
        names, {what.replace("_", " "): values for what, values in actions.items()}, who
    )


REPLICAS = _actions_on(
    FILES, unreplicate=(), untape=(), tombstone=(), bad=(), available=(), declare_bad=(), move_door=(0, 1, 2)
)
OPEN_DATA = _actions_on(
    COLLECTIONS,
    draft=(),
    public=(),
    suspended=(),
    doi=DOIS,
    record=(1, 2),
    document=({"title": "Higgs"}, {"title": "Top", "year": 2024}),
)
CHOICES: Sequence[Callable[[Chooser, str], list[Step]]] = (
    *[Chooser.network] * 5,
    Chooser.daemon,
    *[Chooser.make] * 2,
    *[Chooser.collection] * 2,
    REPLICAS,
    OPEN_DATA,
    _actions_on(EVERYTHING, meta=METADATA),
    _actions_on(EVERYTHING, forget=("colour", "energy")),
    _actions_on(EVERYTHING, rule=(), delete=(), expire=()),
    Chooser.unrule,
)


# ---- whole histories


Check = Callable[[Any], None]
Choose = Callable[[Any, random.Random], Iterator[Step]]
"""Both take the story."""


def choose(story: Story, rng: random.Random) -> Iterator[Step]:
    """Yields the steps of a random history. Each step is chosen after the step before it was
    done."""
    yield from (*FIRST_STEPS, *everybody_hears())
    chooser = Chooser(story, rng)
    for _ in range(rng.randint(10, CHOICES_MAX)):
        yield from chooser.next()


def run_history(
    prepared: Prepared, steps: Iterable[Step], story_type: type[Story] = Story, check: Check = check_promises
) -> Counter[str]:
    """Runs a history on copies of `prepared`, and then checks every promise. Returns how often
    Rucio did each action that users asked for."""
    return _run_history(prepared, story_type, lambda _: steps, check)


def run_seed(
    prepared: Prepared,
    seed: int,
    story_type: type[Story] = Story,
    check: Check = check_promises,
    choose: Choose = choose,
) -> Counter[str]:
    """Runs the random history of `seed`. If it breaks a promise, the error lists a shorter history
    that also fails."""
    steps: list[Step] = []

    def chosen(story: Story) -> Iterator[Step]:
        for step in choose(story, random.Random(seed)):
            steps.append(step)
            yield step

    def fails(shorter: Sequence[Step]) -> bool:
        try:
            run_history(prepared, shorter, story_type, check)
        except Exception:
            return True
        return False

    try:
        return _run_history(prepared, story_type, chosen, check)
    except Exception as error:
        short = "\n".join(f"    {step}," for step in shorten(steps, fails))
        raise AssertionError(f"the history of seed {seed} breaks a promise; so do these steps:\n{short}") from error


def shorten(steps: Sequence[Step], fails: Callable[[Sequence[Step]], bool]) -> Sequence[Step]:
    """Returns a shorter history that also fails. It first leaves out half of the steps, and then
    smaller parts."""
    size, tries = len(steps) // 2, 0
    while size and tries < TRIES_MAX:
        for start in range(0, len(steps), size):
            tries += 1
            if fails(shorter := [*steps[:start], *steps[start + size :]]):
                steps = shorter
                break
        else:
            size //= 2
    return steps


@query_cache.verifying()
def _run_history(
    prepared: Prepared, story_type: type[Story], steps: Callable[[Story], Iterable[Step]], check: Check
) -> Counter[str]:
    with tempfile.TemporaryDirectory() as directory, prepared.copied(Path(directory)) as instances:
        story = story_type(instances)
        for name, *arguments in steps(story):
            getattr(story, name)(*arguments)
        check(story)
        return story.done
