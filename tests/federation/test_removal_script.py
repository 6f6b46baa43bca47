"""Tests what an operator is told with the script that removes nsync."""

from __future__ import annotations

import pytest

from nsync.cli.bridge import remove
from nsync.federation import installation
from tests.support.databases.instances import settle


@pytest.mark.parametrize(("options", "is_warned"), [(["--tables"], True), ([], False)])
def test_the_script_that_drops_the_tables_comes_with_a_warning_of_public_data(
    sqlite_pair, monkeypatch, capsys, options, is_warned
):
    atlas, cms = sqlite_pair
    atlas.add_scope("atlas.data")
    atlas.publish_dataset("atlas.data", "run2")
    settle(sqlite_pair)
    monkeypatch.setattr(installation, "any_engine", lambda: cms.engine)
    remove.main(["--dry-run", *options], standalone_mode=False)
    printed = capsys.readouterr()
    assert ("1 PUBLIC DID of other organisations, such as atlas.data:run2" in printed.err) is is_warned
    assert "PUBLIC DID" not in printed.out, "the script stays valid SQL"
    assert "DROP TRIGGER" in printed.out
