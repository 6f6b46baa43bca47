"""Spreads a release of atlas over three organisations, with each case that `nsync copies` tells.

dataset     atlas                       cms                     belle2
whole       checked                     all, on tape            all, without a grant
part        never checked               2 of 3, checked
damaged     1 bad, not declared
empty
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from rucio.common.types import InternalScope
from rucio.core import replica
from rucio.db.sqla.constants import DIDType, OpenDataDIDState, RSEType

from nsync.common.clocks import wall_ms
from nsync.core.namespace import checks
from nsync.core.namespace.checks import BadFile, SignedCheck
from nsync.core.namespace.keys import Did, Rse
from nsync.core.namespace.ops import Assert, encode_op
from nsync.instance.config import PublicSettings
from nsync.store.peers import running_nodes
from tests.support.bridge import storage
from tests.support.bridge.curating import settle_and_compare
from tests.support.bridge.mirroring import run_nodes
from tests.support.databases.instances import EXPRESSION, ROOT, Instance

SCOPE, DOI = "atlas.open", "10.5072/ATLAS.WHOLE"
CHECKED_MS = 1_700_000_000_000
CHECKED = "2023-11-14T22:13:20+00:00"


def spread(atlas: Instance, cms: Instance, belle2: Instance) -> None:
    """Publishes the datasets, and the container `release` with the first two."""
    everybody = [atlas, cms, belle2]
    atlas.add_scope(SCOPE)
    atlas.publish_dataset(SCOPE, "whole", doi=DOI)
    for name in ("part", "damaged"):
        atlas.publish_dataset(SCOPE, name)
    for name, kind in (("empty", DIDType.DATASET), ("release", DIDType.CONTAINER)):
        atlas.add_did(SCOPE, name, kind)
        if kind == DIDType.CONTAINER:
            atlas.attach(SCOPE, name, [(SCOPE, "whole"), (SCOPE, "part")])
        atlas.set_open(SCOPE, name, False)
        atlas.add_open_data(SCOPE, name)
        atlas.set_open_data(SCOPE, name, OpenDataDIDState.PUBLIC)
    atlas.bridge.grants.option = ("cms",)
    run_nodes(everybody)
    storage.add_rse(cms, storage.protocol("davs", hostname="tape.example.org"), name="TAPE", rse_type=RSEType.TAPE)
    hold(cms, "TAPE", [f"whole.f{number}" for number in range(3)])
    hold(cms, "DISK", ["part.f0", "part.f1"])
    hold(belle2, "DISK", [f"whole.f{number}" for number in range(3)])
    sign_check(atlas, "whole", 3)
    sign_check(cms, "part", 2)
    sign_check(atlas, "damaged", 3, [BadFile(SCOPE, "damaged.f1", checks.DAMAGED, False)])
    run_nodes(everybody)
    settle_and_compare(everybody)


def hold(at: Instance, rse: str, names: Sequence[str], scope: str = SCOPE, size: int = 10) -> None:
    """Adds replicas of files that another instance has made."""
    with storage.changing(at, rse) as its:
        files = [{"scope": InternalScope(scope), "name": name, "bytes": size, "adler32": "00000001"} for name in names]
        replica.add_replicas(files=files, account=ROOT, **its)


def sign_check(
    at: Instance, name: str, files: int, bad: Sequence[BadFile] = (), scope: str = SCOPE, size: int = 10
) -> None:
    """Signs the result of a check of a dataset at DISK, whose files have `size` bytes each."""
    undeclared = sum(not one.declared for one in bad)
    result = SignedCheck(scope, name, CHECKED_MS, checks.BY_READING, files, size * files, len(bad), undeclared, (*bad,))
    said = Assert(checks.result_key(Rse(at.name, "DISK"), Did(scope, name)), checks.result_value(result))
    at.bridge.publish_ops([encode_op([said])], at.now_ms)


def play_node(at: Instance, runs: bool = True) -> None:
    """Lets commands take this process for the node of an instance."""
    running_nodes.write(at.engine, running_nodes.NodeRecord(running_nodes.this_process(), wall_ms(), ended=not runs))


def settings_of(at: Instance, **options: Any) -> PublicSettings:
    """Returns the settings with which commands read an instance."""
    return PublicSettings(at.bridge.me, at.bridge.charter, (), {}, EXPRESSION, None, 5.0, **options)
