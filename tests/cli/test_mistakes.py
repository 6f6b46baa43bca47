"""Tests that each argument of each command of operators answers a mistake with its cause.

The tree of commands is walked. So a new argument fails here until it has a type of
`nsync.cli.param_types`, and a row in MISTAKES.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Callable

import click
import pytest

from nsync.cli.main import COMMANDS
from nsync.signing import SigningKey
from tests.compatibility.declared import commands
from tests.support.federation_commands import charter, member, root_of  # noqa: F401 - a fixture
from tests.support.new_members import NewMember
from tests.support.nodes import Federation, Site, nsync

NO_SCOPE = "no scope 'atlas.comon' here. Did you mean 'atlas.common'?"
NO_DID = "no DID 'atlas.common:frist' here. Did you mean 'first'?"
NO_INSTANCE = "Did you mean 'belle2'?"

MISTAKES = [
    # the command, with the mistake in {}; the mistake; the exit code; what is said
    ("init --url {}", "https://host:84400", 2, "a port is a number from 1 to 65535"),
    ("init --rucio {}", "host:443", 2, "write https://host:443"),
    ("init --listen {}", "8440", 2, "should be ADDRESS:PORT"),
    ("init --scope {}", "atals.", 1, "no scope of this Rucio begins with 'atals.'"),
    ("init --doi {}", "5072/", 2, "begins with '10.'"),
    ("init --remove-doi {}", "10.1/", 1, "atlas has no DOI prefix 10.1/"),
    ("init --name {}", "atlas-tset", 1, "is the instance 'atlas' already"),
    ("init --federation {}", "another", 1, "--federation only names a new one"),
    ("init --certificate {}", "HOME/none.pem", 1, "none.pem cannot be read"),
    ("init --remove-pin {}", "ab" * 32, 1, "there is no such pin"),
    ("init --dir {}", "HOME/rucio.cfg", 2, "is a file"),
    ("init --sidecar {}", "sqlite:///rucio.db", 2, "should be an empty database of PostgreSQL"),
    ("init --readers {}", "https://data.example.org", 1, "--readers is for a sidecar"),
    ("init --readers-listen {}", "8441", 2, "should be ADDRESS:PORT"),
    *((f"init --readers-{one} {{}}", "HOME/none.pem", 1, "is for a sidecar") for one in ("certificate", "key")),
    ("init --mirrors {}", "bele2", 1, "Did you mean 'belle2'?"),
    ("join {}", "https://127.0.0.1:1/#k7f3", 1, "its code after '#' has 4 characters"),
    ("approve {}", "dune", 1, "dune has no pending request"),
    ("approve --proposal {}", "12345678", 2, "needs the name of the organisation"),
    ("key rotate --keep {}", f"7:{'ab' * 16}", 1, "--keep needs a revoked key"),
    ("key rotate --to {}", "HOME/rucio.cfg", 1, "does not hold 64 hexadecimal digits"),
    ("key rotate --drop {}", f"7:{'ab' * 16}", 1, "--drop needs a revoked key"),
    ("key relist {}", "ab" * 32, 1, "no manifest of atlas names the key abab"),
    ("bridge allow {}", "atlsa", 1, "there is no scope 'atlsa' here"),
    ("bridge allow --metadata {}", "reveiw_*", 1, "the pattern reveiw_* is not in effect"),
    ("bridge allow --value {}", "/store/user", 1, "a folder that ends with a slash"),
    ("bridge install --drop {}", "ab" * 32, 1, "the upgrade invalidates no such key or version"),
    ("charter keygen {}", "HOME/none/root.key", 1, "cannot be written: No such file"),
    ("charter sign {} --root HOME/root.key", "HOME/rucio.cfg", 1, "cannot be read as JSON"),
    ("charter sign HOME/export.json --yes --root {}", "HOME/rucio.cfg", 1, "does not hold 64 hexadecimal digits"),
    ("charter roots {} --root HOME/root.key", "bele2", 1, NO_INSTANCE),
    ("charter roots cms --root HOME/root.key --trust {}", "ab12", 2, "--trust needs --stolen"),
    ("charter retire {}", "bele2", 1, NO_INSTANCE),
    ("charter retire cms --curator {}", "bele2", 1, NO_INSTANCE),
    ("charter expel {}", "bele2", 1, NO_INSTANCE),
    ("charter expel cms --root {}", "ab" * 31, 2, "has 62 digits"),
    ("charter expel cms --export {}", "HOME/root.key", 1, "exists, and is not an earlier export"),
    ("charter expel cms --import {}", "HOME/none.json", 1, "none.json cannot be read: No such file"),
    ("serve --dry-run --sleep-time {}", "nan", 2, "not a number of seconds"),
    ("dashboard --listen {}", "127.0.0.1:84800", 2, "a port is a number"),
    *((f"peer {one} {{}}", "Belle2", 1, NO_INSTANCE) for one in ("ping", "reset", "show")),
    ("conflict accept {} --partial", "cms 1-9", 1, "nothing is parked as 'cms 1-9'"),
    ("conflict publish {} --yes", "cms 1-9 left", 1, "'cms 1-9 left' has no rows"),
    ("conflict show {}", "atlas/DISC", 0, "Did you mean 'atlas/DISK'?"),
    ("log {}", "atlas.common:frist", 1, NO_DID),
    ("explain {}", "atlas.comon:first", 1, NO_SCOPE),
    ("explain atlas.common:first {}", "opendta", 1, "Did you mean 'opendata'?"),
    *(
        (f"did {one} {{}}", "atlas.common:frist", 1, NO_DID)
        for one in ("hide", "redact", "release", "status", "unhide", "withdraw")
    ),
    ("did redact atlas.common:first --key {}", "contcat", 1, "no log has the field"),
    ("did withdraw atlas.common:first --reason {}", "x" * 256, 1, "at most 255 printable characters"),
    ("did kept {}", "atlas.comon:first", 0, NO_SCOPE),
    ("did withdrawn --check {}", "atlas.comon:first", 1, "this Rucio holds no atlas.comon:first"),
    ("guest ban {}", "alice@bele2", 1, NO_INSTANCE),
    ("guest unban {}", "alcie@cms", 0, "has not used this instance"),
    ("did list --home {}", "bele2", 0, NO_INSTANCE),
    ("did list --doi {}", "doi:10.5072/none", 0, "has the DOI 10.5072/none here"),
    ("did list --scope {}", "atlas.comon", 0, NO_SCOPE),
    ("copies {}", "atlas.common:frist", 1, NO_DID),
    ("copies --home {}", "bele2", 1, NO_INSTANCE),
    ("copies --held-by {}", "bele2", 1, NO_INSTANCE),
    ("copies --scope {}", "atlas.comon", 1, NO_SCOPE),
    ("import records --scope atlas.common {}", "HOME/none.json", 2, "does not exist"),
    ("import records HOME/export.json --scope {}", "atlas.comon", 1, NO_SCOPE),
    ("import records HOME/export.json --scope atlas.common --rse {}", "DISK", 1, "DISK is deterministic"),
    ("import records HOME/export.json --scope atlas.common --storage {}", "eos/open", 1, "should be SCHEME://HOST"),
    ("import records HOME/export.json --scope atlas.common --account {}", "rot", 1, "no account 'rot'"),
    ("import records HOME/export.json --scope atlas.common --indexes {}", "HOME/none", 2, "does not exist"),
    ("diff {}", "atlas.comon", 1, "Did you mean 'atlas.common'?"),
    ("verify {}", "atlas.common:frist", 1, NO_DID),
    ("verify --rse {}", "DISC", 1, "Did you mean 'DISK'?"),
    ("verify --rate {}", "100", 2, "write a number and its unit"),
    ("verify --max-bad {}", "0.1", 2, "is not a percentage"),
    ("verify --every {}", "weekly", 2, "is not a valid period"),
    ("verify --repair-after {}", "soon", 2, "is not a valid period"),
    ("verify --repair-limit {}", "100", 2, "write a number and its unit"),
    ("did confirm --tape {}", "DISK", 1, "'DISK' is not a tape RSE of this instance"),
    ("grant add {} atlas.common write", "bele2", 1, NO_INSTANCE),
    ("grant add cms {} write", "atlas.comon", 1, NO_SCOPE),
    ("grant add cms atlas.common write --prefix {}", "run*", 2, "is a pattern"),
    ("grant add cms atlas.common write --until {}", "2020-01-01", 2, "is in the past"),
    ("grant revoke {}", "atlas:99", 1, "has made no grant atlas:99"),
    ("grant test {} atlas.common create", "bele2", 1, NO_INSTANCE),
    ("grant test cms {} create", "atlas.comon:new", 4, NO_SCOPE),
    ("mirror add --rse DISK {}", "atlas.common:frist", 1, NO_DID),
    ("mirror add --rse DISK --organisation {}", "bele2", 1, NO_INSTANCE),
    ("mirror add --rse DISK --scope {}", "atlas.comon", 1, NO_SCOPE),
    ("mirror add --rse DISK --filter {}", "energy", 1, "is not a valid condition"),
    ("mirror add --rare --rse {}", "DISC", 1, "Did you mean 'DISK'?"),
    ("mirror add --rare --rse DISK --budget {}", "10", 2, "write a number and its unit"),
    ("mirror add --rare --rse DISK --name {}", "a b", 2, "should be a name such as"),
    ("mirror add --rare --rse DISK --account {}", "roott", 1, "Did you mean 'root'?"),
    ("mirror add --rare --rse DISK --activity {}", "Expres", 1, "Did you mean 'Express'?"),
    *((f"mirror {one} {{}}", "atlas", 1, "there is no mirror 'atlas'") for one in ("list", "remove")),
    ("import rucio {}", "rucio.example.org", 2, "write https://rucio.example.org"),
    *(
        (f"import rucio https://127.0.0.1:1 {option}", *rest)
        for option, *rest in [
            ("--client-config {}", "HOME/root.key", 1, "not a rucio.cfg with a section [client]"),
            *((f"--{one} {{}}", "a\nb", 2, "in one line") for one in ("account", "user", "vo", "scope", "scheme")),
            *((f"--{one} {{}}", "HOME/none", 2, "does not exist") for one in ("password-file", "key", "token-file")),
            ("--cert {}", "HOME/rucio.cfg", 1, "give a proxy, or a certificate in PEM"),
            ("--token-file HOME/root.key --ca {}", "HOME/rucio.cfg", 1, "holds no CA certificate"),
            ("--auth-url {}", "auth:443", 2, "write https://auth:443"),
            ("--rse {}", " ", 2, "in one line"),
            ("--owner {}", "", 2, "in one line"),
            ("--prefix {}", "atlas.*", 2, "is not a valid prefix"),
            ("--rename {}", "opendata", 2, "should be OLD=NEW"),
            ("--name {}", "a b", 2, "should be a name such as"),
            *((f"--{one} {{}}", "-1", 2, "not in the range") for one in ("rate", "timeout", "max-removals")),
            ("--rate {}", "nan", 2, "not a number of requests per second"),
            ("--timeout {}", "nan", 2, "not a number of seconds"),
            ("--max-removals {}", "nan", 2, "not a percentage"),
        ]
    ),
    *((f"import source {one} {{}}", "atlas", 1, "there is no source 'atlas'") for one in ("approve", "forget")),
]

SHARED = {
    "sidecar",
    "readers",
    "readers_listen",
    "readers_certificate",
    "readers_key",
    "mirrors",
    "url",
    "rucio",
    "listen",
    "scopes",
    "dois",
    "name",
    "certificate",
    "directory",
    "roots",
    "export",
    "imported",
}
"""The options that one decorator gives to several commands. One row tests all of them."""
ODD = ["", " ", "\udcff", "é\n:é", "x" * 3000, "atlas.common:" + "x" * 3000, "%s%(a)s:\\", "[", "https://[", "9" * 30]


def arguments() -> Iterator[tuple[str, click.Parameter]]:
    """Yields what operators type freely. Of flags, choices and whole numbers, click takes care."""
    for name, command in commands():
        is_of_operators = name != "nsync" and COMMANDS[name.split()[1]].extra == "rucio"
        for one in command.params if is_of_operators else ():
            if not getattr(one, "is_flag", False) and not isinstance(one.type, (click.Choice, click.IntRange)):
                yield name, one


def key_of(name: str, one: click.Parameter) -> tuple[str, str]:
    is_shared = isinstance(one, click.Option) and one.name in SHARED and not name.endswith(("dashboard", " sign"))
    return "" if is_shared else name, one.opts[0]


def test_each_argument_has_a_type_and_a_row() -> None:
    assert [(name, one.name) for name, one in arguments() if one.type is click.STRING] == []
    tested, tree = set(), dict(commands())
    for line, *_ in MISTAKES:
        name = max((one for one in tree if f"nsync {line}".startswith(f"{one} ")), key=len)
        rest = shlex.split(f"nsync {line}".removeprefix(name))
        given, _, _ = tree[name].make_parser(click.Context(tree[name])).parse_args(rest)
        tested |= {key_of(name, one) for one in tree[name].params if "{}" in str(given.get(str(one.name)))}
    assert {key_of(name, one) for name, one in arguments()} == tested


@pytest.fixture(scope="module")
def atlas(template_database: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    bed = Federation(template_database, tmp_path_factory.mktemp("mistakes"))
    site = bed.site("atlas")
    root_of(site)
    site.add_scope("atlas.common")
    site.publish_dataset("atlas.common", "first")
    nsync(site, "serve", "--run-once")
    assert nsync(site, "charter", "expel", "cms", "--export", site.home / "export.json").returncode == 0
    yield site
    bed.close()


def typed(site: Site, line: str, value: str) -> tuple[int, str]:
    words = [one.replace("{}", value).replace("HOME", str(site.home)) for one in shlex.split(line)]
    done = nsync(site, *words)
    assert "Traceback" not in done.stderr, f"{value[:40]!r}: {done.stderr}"
    return done.returncode, done.stderr


@pytest.mark.parametrize(("line", "mistake", "code", "said"), MISTAKES, ids=[one[0] for one in MISTAKES])
def test_a_mistake_is_named(atlas: Site, line: str, mistake: str, code: int, said: str) -> None:
    found, text = typed(atlas, line, mistake)
    assert (found, said in text) == (code, True), text


def test_a_grant_may_come_before_its_scope_and_ends_in_any_time_zone(atlas: Site) -> None:
    code, said = typed(atlas, "grant add cms {} read --until 2999-01-01T01:00+02:00", "atlas.later")
    assert code == 0
    assert said.startswith("Warning: there is no scope 'atlas.later' here yet")
    assert typed(atlas, "grant add cms {} read --new-scope", "atlas.commons") == (0, "")
    listed = json.loads(nsync(atlas, "grant", "list", "--json").stdout)
    assert {one["scope"]: one["until"] for one in listed} == {
        "atlas.later": "2998-12-31T23:00:00+00:00",
        "atlas.commons": None,
    }


@pytest.mark.long
@pytest.mark.parametrize("line", [one[0] for one in MISTAKES])
def test_nothing_ends_in_a_traceback(atlas: Site, line: str) -> None:
    is_path = "HOME" in next(one[1] for one in MISTAKES if one[0] == line)
    for value in ODD:
        typed(atlas, line, f"HOME/{value}" if is_path else value)


@pytest.mark.long
def test_init_names_what_would_not_be_shared_and_links_stay(member: Callable[[str], NewMember]) -> None:  # noqa: F811
    ska = member("ska")
    ska.add_scope("ska.open")
    with ska.engine.begin() as connection:
        connection.exec_driver_sql("UPDATE rse_attr_map SET value = 'yes' WHERE key = 'OpenData'")
    managed = ska.config.rename(ska.home / "managed.cfg")
    ska.config.symlink_to(managed)
    said = ska.says("init", "--url", ska.url.upper(), "--listen", f"127.0.0.1:{ska.port}", "--scope", "SKA.", "--yes")
    assert "begins with 'SKA.', and a prefix cannot be removed later. Did you mean 'ska.'?" in said
    assert "it has the attribute OpenData=yes" in said
    assert "DISK --key OpenData --value True" in said
    assert f"is a link, so [nsync] was written to {managed}" in said
    assert ska.config.is_symlink()
    assert "instance = ska" in managed.read_text()
    assert charter(ska)["organisations"][0]["instances"][0]["url"] == ska.url

    again = ska.says("init", "--yes")
    assert "another value" not in again
    assert "is a link" not in again
    assert "begins with" not in again
    assert "mistyped-attribute: RSE DISK is not shared" in ska.says("status", code=4)

    key = ska.home / "nsync" / "nsync.key"
    old, stored = ska.public_key, key.rename(ska.home / "vault.key")
    key.symlink_to(stored)
    ska.says("key", "rotate", "--stolen", "--yes")
    assert key.is_symlink()
    assert SigningKey.load(stored).public.hex() != old
