"""Plays random histories of all features together on real storages, and judges them by the
files on the disks.

| when | what must hold |
|---|---|
| after each step | A right copy of a home or a mirror stays right, unless the step hurts it. |
| | Each public dataset still has all its files, at every instance. |
| | No removal without `--last-copies` costs the last right copy of a file. |
| once settled, without unchecked damage | No count is above that over the disks of the members. |
| once checks have run | A wanted copy is right if its instance can know of a right one. |
| | `nsync copies` at every instance equals a count over the disks. |

A seed gives the same choices, but the daemons have their own pace. So a failure prints the steps.

To add a step, write a method of `History`, or in another module a function that takes the history.
It returns what it did, or "" if it could do nothing. Then list it in `CHOICES` and `EACH_ACT`: a
method by its name, and a function as it is.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple, Optional, Union

from nsync.testbed import federation
from nsync.testbed.layout import RucioInstance
from nsync.testbed.site import lent_rse
from tests.support.preservation import wrong_clocks
from tests.support.preservation.heirs import heir_of_atlas
from tests.support.preservation.twins import fail_over, twin_beside, twin_kept, twin_voided
from tests.support.preservation.world import Dataset, World
from tests.support.testbeds import operate
from tests.support.waiting import TimedOut

FILES_MAX = 3
"""Keeps datasets so small that two losses often meet the same file."""

_CHARTER = "SELECT value FROM nsync_kept WHERE name = 'charter hashes'"
_IS_WITHDRAWN = "SELECT 1 FROM nsync_parked WHERE scope = :scope AND name = :name AND code = 'withdrawn'"

Step = Union[str, Callable[["History"], str]]


def name_of(step: Step) -> str:
    return step if isinstance(step, str) else step.__name__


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
        self.hidden: dict[Dataset, str] = {}
        """The datasets that are suspended or withdrawn."""
        self.absent: set[RucioInstance] = set()
        self.saved_mirrors: Optional[dict[str, Mirror]] = None
        """The mirrors of belle2 at its backup."""
        self.has_damage = False
        self.is_restored = False
        """Whether belle2 may have files without a rule or without a row."""

    @property
    def members(self) -> list[RucioInstance]:
        return [at for at in self.world.instances if at not in self.absent]

    @property
    def public(self) -> list[Dataset]:
        return [data for data in self.datasets if data not in self.hidden]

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
            if self.is_wanted(copy) and not copy.is_right and not (copy.data.imported and copy.at == copy.data.home)
            if any(self.counts(at, copy.data, copy.at) and copy._replace(at=at).is_right for at in self._sources(copy))
        ]

    def _sources(self, copy: Copy) -> list[RucioInstance]:
        return [at for at in self.members if not self._may_be_dark(copy._replace(at=at))]

    def _may_be_dark(self, copy: Copy) -> bool:
        """Tells whether a file on a disk may have lost its rule or its row in a restore."""
        return self.is_restored and copy.at == self.world.belle2 and not self.is_wanted(copy)

    def miscounted(self, at_most: bool = False) -> list[str]:
        """Returns where `nsync copies` differs from the disks, or only where it says more."""
        found = []
        for at in self.members if self.public else ():
            said = self.world.copies(at, *self.public)
            for data in self.public:
                count = said[data.did]
                files = {holder["organisation"]: holder["files"] for holder in count["holders"]}
                whole = {holder["organisation"] for holder in count["holders"] if holder["whole"]}
                is_true = count["counted"] and count["copies"] == len(whole)
                for holder in self.world.instances:
                    is_counted = holder in self.members and self.counts(holder, data, at)
                    true, shown = len(data.right(holder)) if is_counted else 0, files.get(holder.name, 0)
                    may_be_fewer = at_most or self._may_be_dark(Copy(holder, data, ""))
                    is_true &= shown <= true if may_be_fewer else shown == true
                    is_true &= (holder.name in whole) == (shown == len(data.files))
                if not is_true:
                    disks = {holder.name: len(data.right(holder)) for holder in self.members}
                    found.append(f"{at.name} says {count}, and the disks have {disks}")
        return found

    def check_nothing_is_lost(self) -> None:
        right = {copy for copy in self.copies() if copy.is_right and self.is_wanted(copy)}
        assert self.safe <= right, f"right copies are gone: {self.safe - right}"
        self.safe = right
        for data in self.public:
            for at in self.members:
                assert self.world.content(at, data) == set(data.files), f"{data.did} has lost a file at {at.name}"

    # ---- steps; each returns what it did, or "" if it could do nothing

    def publish(self) -> str:
        home = self.rng.choice([self.world.atlas, *self.scopes]) if self.datasets else self.world.atlas
        self.datasets.append(self.world.publish(home, self.rng.randint(1, FILES_MAX), self.scopes[home]))
        return f"{self.datasets[-1].did} with {len(self.datasets[-1].files)} files"

    def grow(self) -> str:
        if not (growing := [data for data in self.public if not data.imported]):
            return ""
        self.world.grow(data := self.rng.choice(growing), 1)
        return data.did

    def mirror(self) -> str:
        if not self.public:
            return ""
        data = self.rng.choice(self.public)
        at = self.rng.choice([one for one in self.world.instances if one != data.home])
        mirror = Mirror(at, data.scope, self.rng.choice(["", data.name]))
        return self._add(mirror, data)

    def mirror_everywhere(self) -> str:
        data = self.datasets[0]
        return ", ".join(self._add(Mirror(at, data.scope, ""), data) for at in self.members if at != data.home)

    def mirror_at(self, at: RucioInstance, data: Dataset) -> str:
        return self._add(Mirror(at, data.scope, data.name), data)

    def _add(self, mirror: Mirror, data: Dataset) -> str:
        at = mirror.at
        if mirror in self.mirrors.values():
            return ""
        name = f"{at.name}-{data.name}-{len(self.steps)}"
        self.world.mirror(at, name, *([data.did] if mirror.name else ["--scope", data.scope]))
        self.mirrors[name] = mirror
        return f"{name} at {at.name}: {data.scope}:{mirror.name or '*'}"

    def unmirror(self) -> str:
        return self._remove([self.rng.choice(sorted(self.mirrors))]) if self.mirrors else ""

    def _remove(self, names: Sequence[str], option: str = "--second-copies") -> str:
        """Removes mirrors at the same moment, as far as nsync allows it."""
        for at in {self.mirrors[name].at for name in names}:
            if (at, "storage") in self.world.killed:
                self.world.start(at, "storage")
        before = self._readable()
        with ThreadPoolExecutor() as pool:
            ends = {
                name: pool.submit(self.world.type, self.mirrors[name].at, "mirror", "remove", name, option, "--yes")
                for name in names
            }
        for name, end in ends.items():
            if end.result().returncode:
                assert "--last-copies" in end.result().stderr, end.result().stderr
            else:
                del self.mirrors[name]
        # A mirror that came while a dataset was hidden has no rule for it.
        self.safe = {copy for copy in self.safe if self.is_wanted(copy) and copy.data not in self.hidden}
        self.world.rest(self.members)
        left = [c for c in self.copies() if c.is_right and not self.is_wanted(c) and not self._may_be_dark(c)]
        self.world.wait(lambda: not any(copy.is_right for copy in left), lambda: left)
        lost = before - self._readable()
        assert not lost or option == "--last-copies", f"the last right copies are gone: {lost}"
        return ", ".join(f"{name} is refused" if name in self.mirrors else name for name in names)

    def _readable(self) -> set[str]:
        return {copy.file for copy in self.copies() if copy.is_right and copy.at in self.members}

    def import_(self) -> str:
        if self.world.bed.db != "postgresql":
            return ""
        self.datasets.append(self.world.import_record(self.world.atlas, self.scopes[self.world.atlas]))
        return self.datasets[-1].did

    def correct(self) -> str:
        """Replaces the bytes of an imported file at its address. Mirrors keep the old ones, and
        learn that they are withdrawn."""
        if not (records := [data for data in self.public if data.imported]):
            return ""
        self.rest()
        data = self.rng.choice(records)
        mirrored = [copy for copy in self.safe if copy.data == data and copy.at != data.home]
        old = {data.path(copy.at, copy.file): data.files[copy.file] for copy in mirrored}
        self.safe = {copy for copy in self.safe if copy.data != data}
        self.world.store_record(data, "--allow-corrections")
        self.rest()
        assert data.is_whole(data.home), "the old DID has taken the new bytes with it"
        assert {path: path.read_bytes() for path in old} == old
        for copy in mirrored:
            assert self.world.query(copy.at, _IS_WITHDRAWN, scope=data.scope, name=copy.file), f"{copy} is not told"
        return data.did

    def import_again(self) -> str:
        """Runs the routine import, which may undo no correction, suspension or withdrawal."""
        records = [data for data in self.datasets if data.imported]
        for data in records:
            assert (said := self.world.import_folder(data))["unchanged"] == 1, said
        return ", ".join(data.did for data in records)

    def suspend(self) -> str:
        if not self.public or self.world.bed.db != "postgresql":
            return ""
        self.world.set_state(data := self.rng.choice(self.public), "suspended")
        self.hidden[data] = "suspended"
        return data.did

    def withdraw(self) -> str:
        if not self.public:
            return ""
        self.world.rest()
        data = self.rng.choice(self.public)
        operate(data.home, "did", "withdraw", data.did)
        self.hidden[data] = "withdrawn"
        self.world.wait_for_logs(self.members)
        return data.did

    def obey(self) -> str:
        """Lets belle2 delete all that it mirrors, as a home may ask after a withdrawal."""
        return self._remove(sorted(self._mirrors_at([self.world.belle2])), "--last-copies")

    def delete_withdrawn(self) -> str:
        """Lets all holders delete the withdrawn data as `status` advises. Their mirrors stay, and
        owe the copies again after an undo."""
        self.world.start_all()
        self.rest()
        held = {copy for copy in self.safe if self.hidden.get(copy.data) == "withdrawn" and copy.at != copy.data.home}
        for at, data in {(copy.at, copy.data) for copy in held}:
            operate(at, "did", "release", "--last-copies", data.did)
        self.safe -= held
        self.world.wait(lambda: not any(copy.is_right for copy in held), lambda: held)
        return ", ".join(sorted(map(repr, held)))

    def _mirrors_at(self, instances: Sequence[RucioInstance]) -> dict[str, Mirror]:
        return {name: mirror for name, mirror in self.mirrors.items() if mirror.at in instances}

    def bring_back(self) -> str:
        """Undoes all withdrawals and suspensions."""
        hidden, self.hidden = self.hidden, {}
        for data, how in hidden.items():
            if how == "suspended":
                self.world.set_state(data, "public")
            else:
                operate(data.home, "did", "withdraw", "--undo", data.did)
                self.world.wait_for_content(data)
        return ", ".join(data.did for data in hidden)

    def back_up(self) -> str:
        if self.world.bed.db != "postgresql":
            return ""
        self.world.rest()
        self.world.back_up(self.world.belle2)
        self.saved_mirrors = self._mirrors_at([self.world.belle2])
        return "belle2"

    def restore(self) -> str:
        if self.saved_mirrors is None:
            return ""
        self.rest()
        self.world.restore(self.world.belle2)
        self.mirrors = {**self._mirrors_at([self.world.atlas, self.world.cms]), **self.saved_mirrors}
        self.safe = {copy for copy in self.safe if copy.at != self.world.belle2}
        self.is_restored = True
        self.is_checked &= not self.has_damage  # the backup lacks what checks have found since
        self.world.wait_for_logs(self.members)
        return "belle2"

    def silence(self) -> str:
        """Switches atlas off for a while. Meanwhile all others try to end their mirrors."""
        self.world.start_all()
        self.rest()
        done = self._without(self.world.atlas)
        self.world.start_all()
        self.absent.clear()
        return done

    def leave(self) -> str:
        """Does the same after atlas has left in order. No step can follow."""
        operate(self.world.atlas, "leave", "--yes")
        self.world.wait(lambda: not self.world.type(self.world.cms, "approve", "atlas", "--yes").returncode)
        for at in (self.world.cms, self.world.belle2):
            self.world.wait(lambda at=at: '"not_counted": "left"' in self.world.type(at, "copies", "--json").stdout)
        return self._without(self.world.atlas)

    def replace_root(self) -> str:
        """Gives belle2 a new root key, which must change no entry of any catalogue."""
        world, root = self.world, federation.files(self.world.belle2).root
        self.rest()
        before = self._entries()
        operate(world.belle2, "charter", "keygen", str(root.with_name("new.key")))
        command = ("charter", "roots", "belle2", "--root", str(root.with_name("new.key")), "--yes")
        operate(world.belle2, *command)
        world.wait(lambda: "belle2 wants" in operate(world.cms, "approve"))
        operate(world.cms, "approve", "belle2", "--yes")
        world.wait(lambda: "of belle2 is in effect" in operate(world.belle2, *command))
        root.with_name("new.key").replace(root)
        world.wait(lambda: len(self._charters()) == 1)
        assert all(entries <= later for entries, later in zip(before, self._entries()))
        return "belle2"

    def _charters(self) -> set[tuple[object, ...]]:
        return {row for at in self.members for row in self.world.query(at, _CHARTER)}

    def _entries(self) -> list[set[tuple[object, ...]]]:
        shown = "SELECT scope, name, type FROM nsync_did WHERE type IS NOT NULL"
        return [set(self.world.query(at, shown)) for at in self.members]

    def inherit(self) -> str:
        """Kills atlas for good. cms takes over, and all try to end their mirrors. No step can
        follow."""
        self.rest()
        self.world.kill(self.world.atlas, "node", "storage")
        self.absent.add(self.world.atlas)
        with heir_of_atlas(self.world) as heir:
            # A command fails if a manifest takes effect while it runs.
            self.world.wait(lambda: self._charters() == set(map(tuple, heir.query(_CHARTER))))
            self.world.wait_for_logs(self.members)
            return f"{self._remove(sorted(self._mirrors_at(self.members)))}; {self.count()}"

    def _without(self, gone: RucioInstance) -> str:
        self.world.kill(gone, "node", "storage")
        self.absent.add(gone)
        removed = self._remove(sorted(self._mirrors_at(self.members)))
        return f"{removed}; {self.count()}"

    def count(self) -> str:
        """Makes sure that no count is too high, without any check."""
        if not self.is_checked:
            return ""
        self.world.rest(self.members)
        self.world.wait_for_logs(self.members)
        self.world.wait(lambda: not self.miscounted(at_most=True), lambda: self.miscounted(at_most=True))
        return "no count is too high"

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
        self.is_checked, self.has_damage = False, True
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
        at, options = self.rng.choice(self.world.instances), self.rng.choice([("--no-read",), ()])
        return f"at {at.name} {options}: {self._verify(at, *options)}"

    def _verify(self, at: RucioInstance, *options: str) -> list[tuple[str, str, bool]]:
        """Returns what `nsync verify` finds bad. It may never name a copy that has stayed right."""
        available = (lent_rse(at), "A")
        held = [
            data.did
            for data in self.public
            if (data.imported and at == data.home) or any(row[1:3] == available for row in self.world.rows(at, data))
        ]
        if not held:
            return []
        right = {copy.file for copy in self.safe if copy.at == at}
        _, said = self.world.ask(at, "verify", *held, "--max-bad", "100%", *options)
        assert not right & {bad["name"] for bad in said["bad"]}, said
        return [(bad["name"], bad["finding"], bad["declared"]) for bad in said["bad"]]

    def rest(self) -> str:
        """Gives the daemons the time to do all that they can."""
        self.world.rest()
        self.world.wait_for_logs(self.members)
        return "done"

    def check(self) -> str:
        """Starts all storages, publishes all again, and lets everybody verify until all is repaired
        that can be."""

        def is_repaired() -> bool:
            if self.owed():
                self.world.boost()
            self.world.rest()
            found = [bad for at in self.world.instances for bad in self._verify(at)]
            self.world.rest()
            self.check_nothing_is_lost()
            return not self.owed() and not any(declared for *_, declared in found)

        self.world.start_all()
        self.bring_back()
        self.world.wait(is_repaired, lambda: f"not repaired: {self.owed()}", times=2)
        self.world.wait(lambda: not self.miscounted(), self.miscounted)
        self.is_checked = True
        return f"{len(self.safe)} right copies"

    def play(self, steps: Sequence[Step]) -> Counter[str]:
        """Does the steps. Returns how often each did something."""
        done = Counter[str]()
        for step in steps:
            name = name_of(step)
            try:
                did = getattr(self, step)() if isinstance(step, str) else step(self)
                self.check_nothing_is_lost()
            except AssertionError as error:
                raise AssertionError("\n".join([*self.steps, f"{name} FAILS: {error}"])) from error
            except TimedOut as error:
                raise TimedOut("\n".join([*self.steps, f"{name} HANGS: {error}"])) from error
            if did:
                self.steps.append(f"{name} {did}")
                done[name] += 1
        return done


FIRST_STEPS = ("publish", "mirror", "rest", "back_up")

CHOICES = (
    *[("damage",), ("delete",), ("mirror",), ("verify",)] * 3,
    *[("storage",), ("revoke",), ("rest",)] * 2,
    *[("publish",), ("grow",), ("unmirror",), ("check", "unmirror")],
    *[("import_",), ("suspend",), ("withdraw",), ("withdraw", "obey"), ("bring_back", "count")],
    *[("withdraw", "delete_withdrawn"), ("withdraw", "delete_withdrawn", "bring_back")],
    *[("back_up",), ("restore", "count"), ("silence",)],
    *[("import_", "correct"), ("correct",), ("import_again",), ("replace_root",)],
    *[(twin_beside,), (twin_voided, "count"), (twin_kept, "count"), (fail_over, "count")],
    *[(wrong_clocks.clock_ahead, wrong_clocks.clock_behind)],
    *[(wrong_clocks.wrong_stamp_at_a_home,), (wrong_clocks.wrong_stamp_at_a_mirror, "count")],
)

EACH_ACT = (
    *("publish", "import_", "mirror_everywhere", "correct", "back_up", "replace_root"),
    *("withdraw", "delete_withdrawn", "bring_back", "check"),
    *("withdraw", "suspend", "import_again", "obey", "bring_back", "count", "restore", "count"),
    twin_beside,
    *("damage", "check", "silence"),
)
"""A history with each feature once. `leave` or `inherit` can end it."""


def choose(seed: int, count: int) -> list[Step]:
    """Returns the steps of a history with `count` random choices."""
    return [*FIRST_STEPS, *(step for steps in random.Random(seed).choices(CHOICES, k=count) for step in steps), "check"]
