"""Plays random histories of mirrors, losses and checks on real storages, and judges them by the
files on the disks.

| when | what must hold |
|---|---|
| after each step | A right copy of a home or a mirror stays right, unless the step hurts it. |
| | Each dataset still has all its files, at every instance. |
| once checks have run | A wanted copy is right if its instance can know of a right one. |
| | `nsync copies` at every instance equals a count over the disks. |

A seed gives the same choices, but the daemons have their own pace. So a failure prints the steps.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from nsync.testbed.layout import RucioInstance
from nsync.testbed.site import lent_rse
from tests.support.preservation.world import Dataset, World
from tests.support.testbeds import operate
from tests.support.waiting import TimedOut

FILES_MAX = 3
"""Keeps datasets so small that two losses often meet the same file."""


class Copy(NamedTuple):
    at: RucioInstance
    data: Dataset
    file: str

    def __repr__(self) -> str:
        return f"{self.data.scope}:{self.file} at {self.at.name}"

    @property
    def is_right(self) -> bool:
        return self.data.read(self.at, self.file) == self.data.files[self.file]


class Mirror(NamedTuple):
    at: RucioInstance
    scope: str
    name: str
    """The name of a dataset, or "" for all that the scope has and will have."""


class History:
    """Does the steps in new scopes of atlas and cms, and remembers what people have asked for."""

    def __init__(self, world: World, seed: int) -> None:
        self.world, self.rng = world, random.Random(seed)
        self.scopes = {home: world.new_scope(home) for home in (world.atlas, world.cms)}
        self.datasets: list[Dataset] = []
        self.mirrors: dict[str, Mirror] = {}
        self.revoked: set[tuple[str, RucioInstance]] = set()
        self.safe: set[Copy] = set()
        self.is_checked = True
        """Tells whether each loss so far could be noticed."""
        self.steps: list[str] = []

    # ---- what is true

    def copies(self) -> Iterator[Copy]:
        return (Copy(at, data, file) for data in self.datasets for file in data.files for at in self.world.instances)

    def is_wanted(self, copy: Copy) -> bool:
        mirrors = {Mirror(copy.at, copy.data.scope, name) for name in ("", copy.data.name)}
        return copy.at == copy.data.home or bool(mirrors & set(self.mirrors.values()))

    def counts(self, holder: RucioInstance, data: Dataset, at: RucioInstance) -> bool:
        """Tells whether `at` counts the files of `holder`: others do only while its grant holds."""
        return holder == at or (data.scope, holder) not in self.revoked

    def owed(self) -> list[Copy]:
        """Returns the wanted copies that are not right, although there is a source."""
        return [
            copy
            for copy in self.copies()
            if self.is_wanted(copy) and not copy.is_right
            if any(self.counts(at, copy.data, copy.at) and copy._replace(at=at).is_right for at in self.world.instances)
        ]

    def miscounted(self) -> list[str]:
        """Returns where `nsync copies` differs from the disks."""
        found = []
        for at in self.world.instances:
            said = self.world.copies(at, *self.datasets)
            for data in self.datasets:
                right = {one.name: len(data.right(one)) for one in self.world.instances if self.counts(one, data, at)}
                files = {name: count for name, count in right.items() if count}
                whole = sorted(name for name in files if files[name] == len(data.files))
                one, true = said[data.did], (True, len(whole), whole, files)
                shown = (
                    one["counted"],
                    one["copies"],
                    sorted(holder["organisation"] for holder in one["holders"] if holder["whole"]),
                    {holder["organisation"]: holder["files"] for holder in one["holders"] if holder["files"]},
                )
                if shown != true:
                    found.append(f"{at.name} says {shown} of {data.did}, and the disks have {true}")
        return found

    def check_nothing_is_lost(self) -> None:
        right = {copy for copy in self.copies() if copy.is_right and self.is_wanted(copy)}
        assert self.safe <= right, f"right copies are gone: {self.safe - right}"
        self.safe = right
        for data in self.datasets:
            for at in self.world.instances:
                assert self.world.content(at, data) == set(data.files), f"{data.did} has lost a file at {at.name}"

    # ---- steps; each returns what it did, or "" if it could do nothing

    def publish(self) -> str:
        home = self.rng.choice([self.world.atlas, *self.scopes]) if self.datasets else self.world.atlas
        self.datasets.append(self.world.publish(home, self.rng.randint(1, FILES_MAX), self.scopes[home]))
        return f"{self.datasets[-1].did} with {len(self.datasets[-1].files)} files"

    def grow(self) -> str:
        self.world.grow(data := self.rng.choice(self.datasets), 1)
        return data.did

    def mirror(self) -> str:
        data = self.rng.choice(self.datasets)
        at = self.rng.choice([one for one in self.world.instances if one != data.home])
        mirror = Mirror(at, data.scope, self.rng.choice(["", data.name]))
        if mirror in self.mirrors.values():
            return ""
        name = f"{data.name}-{len(self.steps)}"
        self.world.mirror(at, name, *([data.did] if mirror.name else ["--scope", data.scope]))
        self.mirrors[name] = mirror
        return f"{name} at {at.name}: {data.scope}:{mirror.name or '*'}"

    def unmirror(self) -> str:
        """Removes a mirror, unless nsync refuses. That may cost the last right copy of a file only
        if the loss of the others could not be noticed yet."""
        if not self.mirrors:
            return ""
        at = self.mirrors[name := self.rng.choice(sorted(self.mirrors))].at
        if (at, "storage") in self.world.killed:
            self.world.start(at, "storage")
        done = self.world.type(at, "mirror", "remove", name, "--second-copies", "--yes")
        if done.returncode:
            assert "--last-copies" in done.stderr, done.stderr
            return f"{name} is refused"
        del self.mirrors[name]
        before, self.safe = self.safe, set(filter(self.is_wanted, self.safe))
        self.world.wait(lambda: not any(c.is_right and not self.is_wanted(c) for c in self.copies()), self.world.busy)
        lost = {(copy.data, copy.file) for copy in before} - {(c.data, c.file) for c in self.copies() if c.is_right}
        assert not (lost and self.is_checked), f"the last right copies are gone: {[file for _, file in lost]}"
        return name

    def damage(self) -> str:
        return self._hurt(Dataset.damage)

    def delete(self) -> str:
        return self._hurt(Dataset.delete)

    def _hurt(self, how: Callable[[Dataset, RucioInstance, str], None]) -> str:
        if not (right := [copy for copy in self.copies() if copy.is_right]):
            return ""
        copy = self.rng.choice(right)
        how(copy.data, copy.at, copy.file)
        self.safe.discard(copy)
        self.is_checked = False
        return repr(copy)

    def storage(self) -> str:
        """Kills a storage, or starts the one that is down."""
        if self.world.killed:
            self.world.start_all()
            return "is up"
        self.world.kill(at := self.rng.choice(self.world.instances), "storage")
        return f"of {at.name} is down"

    def revoke(self) -> str:
        """Revokes the grant of a mirror, or gives it again."""
        if not self.mirrors:
            return ""
        at, scope, _ = self.mirrors[self.rng.choice(sorted(self.mirrors))]
        (home,) = (home for home, its in self.scopes.items() if its == scope)
        if (scope, at) in self.revoked:
            operate(home, "grant", "add", at.name, scope, "replica")
        else:
            self.world.revoke(home, scope, at)
        self.revoked ^= {(scope, at)}
        return f"{at.name} in {scope}: {'revoked' if (scope, at) in self.revoked else 'granted again'}"

    def verify(self) -> str:
        at, options = self.rng.choice(self.world.instances), self.rng.choice([(), ("--read",)])
        return f"at {at.name} {options}: {self._verify(at, *options)}"

    def _verify(self, at: RucioInstance, *options: str) -> list[tuple[str, str, bool]]:
        """Returns what `nsync verify` finds bad. It may never name a copy that has stayed right."""
        available = (lent_rse(at), "A")
        held = [data.did for data in self.datasets if any(row[1:3] == available for row in self.world.rows(at, data))]
        if not held:
            return []
        right = {copy.file for copy in self.safe if copy.at == at}
        _, said = self.world.ask(at, "verify", *held, "--max-bad", "100%", *options)
        assert not right & {bad["name"] for bad in said["bad"]}, said
        return [(bad["name"], bad["finding"], bad["declared"]) for bad in said["bad"]]

    def rest(self) -> str:
        """Gives the daemons the time to do all that they can."""
        self.world.rest()
        return "done"

    def check(self) -> str:
        """Starts all storages, and lets everybody verify until all is repaired that can be."""

        def is_repaired() -> bool:
            if self.owed():
                self.world.boost()
            self.world.rest()
            found = [bad for at in self.world.instances for bad in self._verify(at)]
            self.world.rest()
            self.check_nothing_is_lost()
            return not self.owed() and not any(declared for *_, declared in found)

        self.world.start_all()
        self.world.wait(is_repaired, lambda: f"not repaired: {self.owed()}", times=2)
        self.world.wait(lambda: not self.miscounted(), self.miscounted)
        self.is_checked = True
        return f"{len(self.safe)} right copies"

    def play(self, steps: Sequence[str]) -> Counter[str]:
        """Does the steps, which are named as the methods. Returns how often each did something."""
        done = Counter[str]()
        for step in steps:
            try:
                did = getattr(self, step)()
                self.check_nothing_is_lost()
            except AssertionError as error:
                raise AssertionError("\n".join([*self.steps, f"{step} FAILS: {error}"])) from error
            except TimedOut as error:
                raise TimedOut("\n".join([*self.steps, f"{step} HANGS: {error}"])) from error
            if did:
                self.steps.append(f"{step} {did}")
                done[step] += 1
        return done


FIRST_STEPS = ("publish", "mirror", "rest")

CHOICES = (
    *[("damage",), ("delete",), ("mirror",), ("verify",)] * 3,
    *[("storage",), ("revoke",), ("rest",)] * 2,
    *[("publish",), ("grow",), ("unmirror",), ("check", "unmirror")],
)


def choose(seed: int, count: int) -> list[str]:
    """Returns the steps of a history with `count` random choices."""
    return [*FIRST_STEPS, *(step for steps in random.Random(seed).choices(CHOICES, k=count) for step in steps), "check"]
