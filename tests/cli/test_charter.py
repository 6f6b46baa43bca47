"""Tests of `nsync charter` on a machine with root keys and without a network: no Rucio is needed
there."""

from __future__ import annotations

import copy
import json
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from nsync.core.charter.amendments import charter_with
from nsync.core.charter.documents import key_entry, new_charter, new_manifest, plain_document
from nsync.core.charter.known_documents import KnownDocuments
from nsync.signing import verify
from tests.support import cli
from tests.support.fixed_keys import ROOTS


def test_keys_are_private_and_never_overwritten(tmp_path: Path) -> None:
    key = tmp_path / "root.key"
    assert cli.run("charter", "keygen", str(key)).returncode == 0
    assert stat.S_IMODE(key.stat().st_mode) == 0o600
    again = cli.run("charter", "keygen", str(key))
    assert again.returncode == 1
    assert "never overwritten" in again.stderr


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
    ROOTS["cms"].save(other := tmp_path / "other.key")
    unsigned = file.read_bytes()
    assert cli.run("charter", "sign", file, "--root", other, "--yes").returncode == 1
    assert file.read_bytes() == unsigned
    done = cli.run("charter", "sign", str(file), "--root", str(root), "--yes")
    assert done.returncode == 0, done.stderr
    assert done.stderr.splitlines() == [
        f"You are founding the federation 'opendata', id {made.hash.hex()}:",
        "  organisation:  ska",
        "  scopes:        ska.*  (this prefix can never be removed)",
        f"  root key:      {public}",
    ]
    (signed,) = json.loads(file.read_text())["to_sign"]
    found, refused = KnownDocuments().with_documents([plain_document(signed)], verify)
    assert refused == []
    assert found.charter().name == "opendata"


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
    assert failed.returncode == 1
    assert failed.stderr.startswith("Error: ")
    assert len(failed.stderr.splitlines()) == 1
    assert path.read_text() == content


def changed(value: Any) -> Iterator[Any]:
    """Yields copies of a JSON value, in each of which one part is missing or is another."""
    yield from (None, "x")
    for key in value if isinstance(value, dict) else range(len(value)) if isinstance(value, list) else ():
        rest = copy.copy(value)
        del rest[key]
        yield rest
        for part in changed(value[key]):
            other = copy.copy(value)
            other[key] = part
            yield other


def test_the_words_hide_no_field_and_name_the_keys_to_compare(tmp_path: Path) -> None:
    key, other, path = ROOTS["cms"], ROOTS["atlas"], tmp_path / "to-sign.json"
    key.save(tmp_path / "key")
    cms, dune = key.public.hex(), other.public.hex()
    first = new_charter("opendata", [{"name": "cms", "roots": [cms], "threshold": 1, "scopes": ["cms."]}])
    old = {"name": "cms", "url": "https://old.invalid", "keys": [key_entry(first.hash, "cms", key)]}
    signed = [document.with_signature(key) for document in (first, new_manifest(first.hash, "cms", 1, [old]))]
    known, _ = KnownDocuments().with_documents(signed, verify)
    keys = [{**old["keys"][0], "ends": [], "c": None}, key_entry(first.hash, "cms", other)]
    entry = {**old, "url": "https://new.invalid\nnode", "tls": ["ab" * 32], "keys": keys, "b": [2]}
    manifest = new_manifest(first.hash, "cms", 2, [entry]).plain()
    manifest["manifest"]["a"] = 1
    vote = charter_with(known, [{"name": "dune", "roots": [dune], "threshold": 1, "scopes": ["dune."]}])

    def said(*options: str) -> str:
        path.write_text(json.dumps({"known": [one.plain() for one in known], "to_sign": [manifest, vote.plain()]}))
        return str(cli.run("charter", "sign", path, "--root", tmp_path / "key", "--yes", *options).stderr)

    lines = said().splitlines()
    assert lines[:13] == [
        "You list the instances of cms for all members (manifest 2):",
        "  instance:      cms",
        '  node at:       "https://new.invalid\\nnode"  (NEW)',
        f"  node's key:    {cms} revoked, and nothing that it signed is valid  (NEW)",
        '  further field: "c" = null  (NEW)',
        f"  node's key:    {dune}  (NEW)",
        f"  TLS pin:       {'ab' * 32}  (NEW)",
        '  further field: "b" = [2]  (NEW)',
        "  node at:       https://old.invalid  (REMOVED)",
        f"  node's key:    {cms}  (REMOVED)",
        f"  federation id: {first.hash.hex()}",
        '  further field: "a" = 1  (NEW)',
        f"You vote for version 2 of the charter 'opendata', id {vote.hash.hex()}:",
    ]
    assert lines[-3] == "  dune would hold 1 of 2 votes"
    assert "MAJORITY" not in "".join(lines), "the voter has not proposed the newcomer"
    assert "compare with dune" in lines[-2]
    assert lines[-1] == f"  root key: {dune}"
    assert ('"threshold"' in said(), '"threshold"' in said("--verbose")) == (False, True)


def test_an_export_that_was_changed_is_refused_or_shown(tmp_path: Path) -> None:
    key, path = ROOTS["cms"], tmp_path / "to-sign.json"
    key.save(tmp_path / "key")
    first = new_charter("opendata", [{"name": "cms", "roots": [key.public.hex()], "threshold": 1, "scopes": ["cms."]}])
    known, _ = KnownDocuments().with_documents([first.with_signature(key)], verify)
    entry = {"name": "cms", "url": "https://cms.invalid", "keys": [key_entry(known.federation, "cms", key)]}
    made = [charter_with(known, []).plain(), new_manifest(known.federation, "cms", 1, [entry]).plain()]
    for export in changed({"known": [one.plain() for one in known], "to_sign": made}):
        path.write_text(json.dumps(export))
        done = cli.run("charter", "sign", path, "--root", tmp_path / "key", "--yes")
        assert done.stderr.startswith("Error: " if done.returncode else ("You vote", "You list")), export

    renamed = {"charter": {**first.body, "name": "OpenData"}, "signatures": {}}
    path.write_text(json.dumps({"known": [], "to_sign": [renamed, made[1]]}))
    assert "was changed after --export" in cli.run("charter", "sign", path, "--root", tmp_path / "key").stderr
