"""Tests which files count as secrets, and which as hidden."""

import pytest

from nsync.records.secret_files import by_children, by_content, by_name, is_hidden

HEX = "0123456789abcdef" * 4


@pytest.mark.parametrize(
    "name",
    [".git", ".ENV", ".env.production", ".pgpass", ".aws", "root.key.bak", "nsync.db-wal", "bt_u1000", "id_rsa~"],
)
def test_a_secret_is_known_by_its_name(name):
    assert by_name(name) is not None


@pytest.mark.parametrize("name", [".gitignore", ".env.example", "id_rsa.pub", "talk.key", "setup.env", "rucio.cfg"])
def test_similar_names_are_no_secrets(name):
    assert by_name(name) is None


@pytest.mark.parametrize(
    ("name", "content", "kind"),
    [
        ("offline", f"{HEX}\n".encode(), "key of nsync"),
        ("new.key", f"{HEX.upper()}\r\n".encode("utf-16"), "key of nsync"),
        ("data.root.sha256", f"{HEX}\n".encode(), None),
        ("list", f"{HEX}  data.root\n".encode(), None),
        ("rucio.cfg", b"[client]\nusername = a\npassword = made-up\n", "credentials"),
        ("rucio.cfg", b"[database]\ndefault = postgresql://rucio:made-up@db/rucio\n", "credentials"),
        ("rucio.cfg", b"[client]\nauth_type = oidc\npassword =\nauth_token_file_path = /tmp/t\n", None),
        ("prod.env", b"export API_KEY='made-up'\n", "credentials"),
        ("setup.env", b"export ROOTSYS=/opt/root\nTOKEN=$OTHER\n", None),
        ("job.cfg", b"use_token = True\n", None),
        ("bearer", b"eyJhbGciOiJ9.eyJzdWIiOiJ9.c2ln\n", "token"),
        ("config.json", b'{"auths": {"registry": {}}}', "credentials"),
        ("chunk", bytes(range(256)), None),
        ("empty", b"", None),
    ],
)
def test_a_secret_is_known_by_its_content(name, content, kind):
    assert by_content(name, content) == kind


def test_a_folder_with_the_key_of_a_node_is_a_secret_as_a_whole():
    assert by_children(["nsync.key", "charter.json"]) == "state folder of nsync"
    assert by_children(["root.key", "data.csv"]) is None


def test_only_unknown_hidden_names_are_doubted():
    names = [".zarray", ".zattrs", ".gitignore", ".github", "zarr.json", ".bash_history", ".DS_Store"]
    assert list(filter(is_hidden, names)) == [".bash_history", ".DS_Store"]
