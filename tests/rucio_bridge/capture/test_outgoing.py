"""Tests of what an operator is told before anything is shared: what is public, and which files
nobody else can read."""

from __future__ import annotations

from pathlib import Path

import pytest
from rucio.core.rse import del_rse_attribute, get_rse_id

from nsync.rucio_bridge.capture.outgoing import NotShared, count_outgoing
from tests.support.databases.instances import EXPRESSION
from tests.support.databases.prepared import single_instance


@pytest.mark.parametrize("back_end", ["sqlite", pytest.param("postgresql", marks=pytest.mark.postgres)])
def test_public_files_that_nobody_else_can_read_are_counted(
    back_end: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    with single_instance(request, back_end, tmp_path) as atlas:
        for scope in ("atlas", "private"):
            atlas.add_scope(scope)
            atlas.add_files(scope, ["f1", "f2"])
        atlas.publish_dataset("atlas", "d1", files=3)
        with atlas.session() as session:
            found = count_outgoing(session, ["atlas"], EXPRESSION)
            assert (found.collections, found.files, found.scopes) == (1, 3, ("atlas",))
            assert found.shared_at == ("DISK",)
            assert found.not_shared == ()
            assert count_outgoing(session, ["cms"], EXPRESSION).files == 0
            del_rse_attribute(get_rse_id("DISK", session=session), "OpenData", session=session)
            found = count_outgoing(session, ["atlas"], EXPRESSION)
            assert found.shared_at == ()
            assert found.not_shared == (NotShared("DISK", 3),)
