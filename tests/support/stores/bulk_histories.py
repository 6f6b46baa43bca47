"""Makes random histories in which two programs change many files, and plays them.

The oracle plays the same calls `singly`: each statement is an op, in the order of the program.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import chain
from random import Random
from unittest.mock import patch

import nsync
from nsync import Namespace, NoEffect
from nsync.library import differences, packing, without_effect
from tests.support.fixed_keys import CHARTER, KEYS

FILES = [f"atlas:f{number:02d}" for number in range(20)]
D, E = "atlas:d", "atlas:e"
RSES = [nsync.rse(name, f"https://example.org/{name}") for name in ("A", "B")]

RELEASE = [lambda f: nsync.file(f, 1), lambda f: nsync.attach(D, f), lambda f: nsync.replica(f, "A")]
OF_EACH_FILE = [
    *RELEASE,
    lambda f: nsync.replica(f, "B"),
    lambda f: nsync.replica(f, "A", "other/path"),
    lambda f: nsync.remove_replica(f, "A"),
    lambda f: nsync.remove_replica(f, "B"),
    lambda f: nsync.set_metadata(f, "events", 1),
    lambda f: nsync.set_metadata(f, "events", int(f[-1])),
    lambda f: nsync.delete_metadata(f, "events"),
    lambda f: nsync.set_metadata(f, "key", 1),
    lambda f: nsync.delete_metadata(f, "key"),
    lambda f: nsync.attach(E, f),
]
UNPACKING = [
    lambda f: nsync.file(f, 2),
    lambda f: nsync.detach(D, f),
    lambda f: nsync.remove(f),
    lambda f: nsync.replica_state(f, "A", "BAD"),
    lambda f: nsync.set_metadata(f, "key", "large" * 400),
    lambda f: nsync.set_metadata(f, "hidden", True),
]
OTHERS = [
    *RSES,
    nsync.remove_rse("B"),
    nsync.dataset(D),
    nsync.close(D),
    nsync.reopen(D),
    nsync.close(E),
    nsync.remove(E),
    nsync.grant("cms", "atlas", "replica"),
    nsync.grant("cms", "atlas", "write"),
    nsync.grant("cms", "atlas", "write", "remove"),
    nsync.revoke("cms", "atlas"),
]


def random_call(rng: Random) -> list[nsync.Said]:
    """Returns a few changes of most files, with some other statements between them."""
    files = rng.choice([FILES, FILES[:10], FILES[6:]])
    changes = [*rng.choice([[], RELEASE]), *rng.choices(OF_EACH_FILE, k=rng.randint(0, 3))] or [*RELEASE]
    if rng.random() < 0.1:
        changes.insert(rng.randint(0, len(changes)), rng.choice(UNPACKING))
    by_file = [[change(file) for change in changes] for file in files]
    said = list(chain(*rng.choice([by_file, zip(*by_file)])))
    if rng.random() < 0.2:
        rng.shuffle(said)
    for _ in range(rng.choice([0, 0, 1, 3])):
        single = rng.choice([*OF_EACH_FILE, *UNPACKING])(rng.choice(FILES))
        said.insert(rng.choice([0, len(said), rng.randint(0, len(said))]), rng.choice([single, rng.choice(OTHERS)]))
    return said


def shown(namespace):
    """Returns all that a namespace shows, in any release."""
    found = {}
    for did, (entry, parents, replicas) in namespace.details(list(namespace)).items():
        places = sorted((str(replica.rse), replica.path, replica.state) for replica in replicas)
        found[str(did)] = repr((entry.identity, sorted(entry.stated().items()), sorted(map(str, parents)), places))
    return [found, sorted(f"{fact}: {conflict.rule}" for fact, conflict in namespace.conflicts())]


def told(namespace: Namespace, said: nsync.Said) -> list[str]:
    """Publishes what has an effect, and returns the reasons of the rest."""
    with warnings.catch_warnings(record=True) as caught, patch.object(without_effect, "REASONS_MAX", 10_000):
        warnings.simplefilter("always")
        try:
            namespace.publish(said, strict=False)
        except NoEffect:
            return ["nothing is published"]
    reasons = (reason for warning in caught for reason in warning.message.reasons)
    return sorted(re.sub(r"\b[0-9a-f]{8}\.\d+", "GRANT", reason) for reason in reasons)  # named by its segment


@contextmanager
def played(seed: int, calls: int = 6) -> Iterator[tuple[Namespace, list[object]]]:
    """Plays a history. Yields the home when it has pulled all, and the outcome of each call."""
    rng, outcomes = Random(seed), list[object]()
    with ExitStack() as stack:
        atlas, cms = (stack.enter_context(Namespace.open("sqlite://", CHARTER, KEYS[n])) for n in ("atlas", "cms"))
        cms.publish(RSES)
        atlas.publish(RSES, nsync.dataset(D), nsync.dataset(E), [[make(f) for make in RELEASE] for f in FILES[:16]])
        if has_grantee := rng.random() < 0.5:
            atlas.publish(nsync.grant("cms", "atlas", *rng.choice([["replica"], ["write"], ["write", "remove"]])))
        for _ in range(calls):
            cms.pull(atlas)
            for namespace in (cms, atlas) if has_grantee and rng.random() < 0.4 else (atlas,):
                outcomes.append((told(namespace, random_call(rng)), shown(namespace)))
            atlas.pull(cms)
        cms.pull(atlas)
        assert shown(cms) == shown(atlas)
        yield atlas, [*outcomes, shown(atlas)]


@contextmanager
def singly() -> Iterator[None]:
    """Lets programs sign each statement as an op, in their order, also if it is shown already."""
    take = packing._Stretch.take
    with (
        patch.object(packing._Stretch, "take", lambda stretch, item: not stretch._step_of and take(stretch, item)),
        patch.object(packing._Stretch, "ends_before", return_value=True),
        patch.object(differences._Comparison, "differences", lambda _, ops: ops),
    ):
        yield
