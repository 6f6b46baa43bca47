"""Tests which files count as secrets, and which as hidden."""

import pytest

from nsync.records.secret_files import by_children, by_content, by_name, is_hidden

HEX = "0123456789abcdef" * 4
SETTINGS = ("#rucio.cfg#", "rucio.cfg.rpmsave", "rucio.cfg_old", "server.cfg.txt", "config.ini", "settings.toml")


@pytest.mark.parametrize(
    "name",
    [
        *(".git", ".ENV", ".env.production", ".pgpass", ".aws", "root.key.bak", "nsync.db-wal", "bt_u1000", "id_rsa~"),
        *("#id_rsa#", "root.key.2026-01-01", "nsync.key_old", "netrc", "password.txt"),
    ],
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
        *[(name, b"[db]\npassword = made-up\n", "credentials") for name in SETTINGS],
        ("secrets.json", b'{"user": "a", "password":"made-up"}', "credentials"),
        ("token.json", b'{"access_token": "made-up-made-up-made-up"}', "credentials"),
        ("openrc.sh", b"export OS_PASSWORD=made-up\n", "credentials"),
        ("login.sh", b'read -p "Password: " PASSWORD\nexport OS_PASSWORD=$PASSWORD\n', None),
        ("release.yml", b"permissions:\n  id-token: write\n  token: ${{ secrets.TOKEN }}\n", None),
        ("tokenizer_config.json", b'{"pad_token": "[PAD]", "eos_token": "endoftext", "secret": null}', None),
        ("gitlab_token", b"made-up-made-up-made-up\n", "token"),
        ("tokens.csv", b"muon,electron,photon,jet\n", None),
        ("root", f"root-/CN=Ann Smith-unknown-{HEX[:32]}".encode(), "token"),
        ("notes.md", b"use ghp_" + b"x" * 36, "token"),
        ("keys.csv", b"AKIA" + b"X" * 16 + b",made-up\n", "credentials"),
        ("keys.txt", b"# created\nAGE-SECRET-KEY-1" + b"Q" * 58, "private key"),
        ("host.der", bytes.fromhex("308204be020100300d06092a864886f70d"), "private key"),
        ("certificate.der", bytes.fromhex("3082030d308201f5a003020102"), None),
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
