"""Tests of `nsync charter` on a machine with root keys and without a network: no Rucio is needed
there."""

from __future__ import annotations

import json
import stat
from pathlib import Path

import pytest

from nsync.core.charter.documents import new_charter, plain_document
from nsync.core.charter.known_documents import KnownDocuments
from nsync.signing import verify
from tests.support import cli
from tests.support.federation import ROOTS


def test_keys_are_private_and_never_overwritten(tmp_path: Path) -> None:
    key = tmp_path / "root.key"
    assert cli.run("charter", "keygen", str(key)).returncode == 0 and stat.S_IMODE(key.stat().st_mode) == 0o600
    again = cli.run("charter", "keygen", str(key))
    assert again.returncode == 1 and "never overwritten" in again.stderr


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be"])
def test_what_is_signed_is_shown_whole_however_it_was_saved(encoding: str, tmp_path: Path) -> None:
    root, file = tmp_path / "root.key", tmp_path / "to-sign.json"
    public = cli.run("charter", "keygen", str(root)).stdout.strip()
    made = new_charter("opendata", [{"name": "ska", "roots": [public], "threshold": 1, "scopes": ["ska."]}])
    for path, text in (
        (file, json.dumps({"known": [], "to_sign": [made.plain()]}, indent=1)),
        (root, root.read_text()),
    ):
        path.write_bytes(text.replace("\n", "\r\n").encode(encoding))
    done = cli.run("charter", "sign", str(file), "--root", str(root), "--yes")
    assert done.returncode == 0, done.stderr
    assert f'+    "{public}"' in done.stderr and '+    "ska."' in done.stderr
    (signed,) = json.loads(file.read_text())["to_sign"]
    found, refused = KnownDocuments().with_documents([plain_document(signed)], verify)
    assert refused == [] and found.charter().name == "opendata"


@pytest.mark.parametrize(
    "content",
    [
        "",
        "{",
        "{}",
        "[1]",
        '{"known": [], "to_sign": 1}',
        '{"known": [], "to_sign": [{"charter": null, "signatures": {}}]}',
    ],
)
def test_a_file_that_was_not_exported_is_1_with_one_text(content: str, tmp_path: Path) -> None:
    path = tmp_path / "to-sign.json"
    path.write_text(content)
    ROOTS["cms"].save(tmp_path / "key")
    failed = cli.run("charter", "sign", str(path), "--root", str(tmp_path / "key"), "--yes")
    assert failed.returncode == 1 and failed.stderr.startswith("Error: ") and len(failed.stderr.splitlines()) == 1
    assert path.read_text() == content
