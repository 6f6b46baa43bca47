"""Tests the copies of the documents and of the anchor beside the key."""

from __future__ import annotations

from pathlib import Path

import pytest

from nsync.core.charter.lines import Anchor
from nsync.errors import ConfigError
from nsync.instance.saved_charter import anchor_file, documents_file, merged, save
from tests.support.charters import after, founded, key, listed
from tests.support.fixed_keys import known

ONE = founded("atlas")
OLD = known([ONE]).anchored(Anchor(ONE.hash, "atlas"))
NEW = known([after(ONE, listed("cms"), by=[key("atlas")])], OLD)


@pytest.fixture
def key_file(tmp_path: Path) -> Path:
    save(NEW, tmp_path / "nsync.key")
    return tmp_path / "nsync.key"


@pytest.mark.parametrize("text", ["", "[]", "null", '{"version": "zz"}', Anchor(bytes(16)).text()])
def test_a_damaged_anchor_is_never_passed_over(key_file: Path, text: str) -> None:
    anchor_file(key_file).write_text(text)
    with pytest.raises(ConfigError, match=r"nsync\.key\.anchor cannot be used.*Remove it"):
        merged(OLD, key_file)


def test_damaged_documents_matter_only_to_a_database_that_needs_them(key_file: Path) -> None:
    documents_file(key_file).write_text("[")
    assert merged(NEW, key_file).anchor == NEW.anchor
    with pytest.raises(ConfigError, match="new invitation"):
        merged(OLD, key_file)


def test_the_files_of_another_federation_are_ignored(key_file: Path) -> None:
    other = known([founded("ska")])
    assert merged(other, key_file) is other


def test_a_directory_that_cannot_be_written_gives_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    save(NEW, tmp_path / "absent" / "nsync.key")
    assert "new invitation before you start the node" in caplog.text
