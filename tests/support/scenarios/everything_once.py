"""Provides a fixed history in which each kind of step happens once."""

from __future__ import annotations

from nsync.core.namespace.keys import Did
from tests.support.scenarios.histories import METADATA, act
from tests.support.scenarios.user_actions import DAEMONS

SHARED, C1, D1, D2, F1, F2, F3 = (
    "atlas.shared",
    *(Did("atlas.shared", name) for name in ("c1", "d1", "d2", "f1", "f2", "f3")),
)
PRIVATE = Did("cms.private", "f1")
EVERYTHING_ONCE = (
    act("atlas", "dataset", D1, ("f1", "f2")),
    act("cms", "files", PRIVATE, 1),
    act("cms", "dataset", Did("cms.private", "d1"), ("f2", "f3")),
    act("belle2", "publish", Did("belle2.private", "d2"), ("f1",)),
    ("settle",),
    act("cms", "attach", D1, PRIVATE),
    act("atlas", "close", D1),
    act("belle2", "files", F3, 1),
    ("settle",),
    act("atlas", "detach", D1, F2),
    ("settle",),
    act("atlas", "reopen", D1),
    act("atlas", "attach", D1, F3),
    act("atlas", "close", D1),
    act("atlas", "doi", D1, "10.5072/ATLAS.1"),
    act("atlas", "record", D1, 1),
    act("atlas", "document", D1, {"title": "Higgs"}),
    act("atlas", "public", D1),
    ("settle",),
    act("atlas", "suspended", D1),
    act("belle2", "nest", C1, Did(SHARED, "c2")),
    act("belle2", "collection", Did(SHARED, "d2")),
    act("cms", "monotonic", Did("cms", "d2")),
    act("cms", "pack", Did("cms", "a1.zip"), Did("cms", "f3")),
    act("cms", "draft", Did("cms", "d2")),
    ("settle",),
    act("cms", "attach", C1, Did("cms.private", "d1")),
    act("cms", "delete", D2),
    act("belle2", "unreplicate", F3),
    act("belle2", "tape", Did("belle2", "f1"), 1),
    act("belle2", "meta", Did("belle2", "f1"), METADATA[2]),
    act("belle2", "rule", Did("belle2", "f1")),
    ("settle",),
    act("belle2", "unrule", Did("belle2", "f1")),
    act("belle2", "untape", Did("belle2", "f1")),
    act("atlas", "bad", F1),
    act("atlas", "available", F1),
    act("atlas", "tombstone", F1),
    act("atlas", "move door", F1, 1),
    act("atlas", "forget", F1, "colour"),
    act("cms", "declare bad", F1),
    act("atlas", "expire", D1),
    *(("run", "atlas", daemon) for daemon in sorted(DAEMONS)),
)
"""A history in which users do everything that they can do, and each daemon runs once."""
