"""Chooses random actions of the users of one instance."""

from __future__ import annotations

import random
from typing import Any

from nsync.core.namespace.keys import Did
from tests.support.scenarios.user_actions import DATASETS, DOIS, FILES, Act

WHAT = (
    *("files", "files", "dataset", "dataset", "publish", "publish", "attach", "attach", "attach", "detach"),
    *("close", "close", "reopen", "draft", "public", "suspended", "doi"),
)


def acts(seed: int) -> list[Act]:
    """Returns what users of one instance do, with few names. Deleted DIDs are not made again,
    because polls do not see all of that."""
    rng = random.Random(seed)
    found = []
    for kind in rng.choices(WHAT, k=60):
        parent = Did(rng.choice(["atlas", "atlas", "private"]), rng.choice(DATASETS))
        file = Did(rng.choice([parent.scope, "atlas"]), rng.choice(FILES))
        other: Any = {"files": 1, "doi": rng.choice(DOIS)}.get(kind, file)
        if kind in ("dataset", "publish"):
            other = rng.sample(FILES, 2)
        found.append(Act("atlas", kind, file if kind == "files" else parent, other))
    return [
        *found,
        Act("atlas", "delete", Did("atlas", "d2")),
        Act("atlas", "unreplicate", Did("atlas", rng.choice(FILES))),
    ]
