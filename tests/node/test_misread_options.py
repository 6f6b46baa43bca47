"""Tests how mistakes in the names of options are found, and what the commands say (R7.24)."""

import json
import signal
from configparser import ConfigParser
from contextlib import closing

import pytest
from rucio.common import config as rucio_config

from nsync.core.namespace.keys import Did
from nsync.instance import config, misread, server_limits
from nsync.rucio_bridge.storage import settings
from tests.support.bridge.curating import set_meta, signed
from tests.support.nodes import Federation, nsync
from tests.support.waiting import wait_until

FTS = "https://127.0.0.1:1"
SPELLING = "private_metdata is not an option: write private_metadata"


@pytest.fixture
def read(monkeypatch):
    def use(text):
        parser = ConfigParser()
        parser.read_string(f"[nsync]\ninstance = a\n{text}")
        for module in (misread, rucio_config):
            monkeypatch.setattr(module, "get_config", lambda: parser)

    return use


@pytest.mark.parametrize(
    ("text", "option"),
    [
        ("private_metdata = a", "private_metadata"),
        ("private-metadata = a", "private_metadata"),
        ("Private Meta: a", "private_metadata"),
        ("metadata_private = a", "private_metadata"),
        ("private_metadata =\nprivate_metdata = a", "private_metadata"),
        ("  private_metadata = a", "private_metadata"),
        ("[policy]\nprivate_metadata = 100%", "private_metadata"),
        ("[NSYNC]\nrse_expression = a", "rse_expression"),
        ("[opendata]\nrse_expresion = a", "rse_expression"),
        ("max_publish = 1", "publish_max"),
        ("mirror = none", "mirrors"),
        ("shared_scopes = 100%", "shared_scopes"),
        ("rse_expression =", "rse_expression"),
        ("rse_expression = OpenData = True", "rse_expression"),
        ("rse_expression = a\n  b", "rse_expression"),
        ("rse_expression = a)|(b", "rse_expression"),
        ("[opendata]\nrse_expression = OpenData=True&", "rse_expression"),
        ("rse_expression = (OpenData=True|tier<2)\\A_TAPE\n[opendata]\nrse_expression = &", None),
        ("private_metadata = a\nprivate_metdata = b", None),
        ("sleeptime = 1\npubilc = true\ncolour = red", None),
        ("[opendata]\nrse_expression = a\nrule_rse_expression = b", None),
        ("[opendata]\nrule_rse_expression = b", None),
        ("[reaper]\nrse_expression = a\n[nsync-follow]\nscopes = a", None),
    ],
)
def test_which_lines_are_taken_for_a_limiting_option(read, text, option):
    read(text)
    assert list(misread.find()) == ([option] if option else [])


def test_a_misread_option_gives_readers_and_guests_no_more_than_was_meant(read):
    read("guest_request_per_s = 2\npublic_request_per_s = 500\npublic = true\nreaders_listen = 127.0.0.1:1")
    assert server_limits.read() == server_limits.defaults()._replace(guest_requests_per_s=2)
    assert config.read_readers_port()
    assert not misread.of_sharing()
    read("public = true\nreaders_listen = 127.0.0.1:1\nreader_tls_cert = a\nreader_tls_key = b")
    assert config.read_readers_port() is None


def test_the_keys_of_a_wrong_list_are_hidden_but_not_the_words_of_its_comment(read):
    read('private_metadata = "a"; b  # not the title\n  c')
    assert config.private_metadata() == ("a", "b", "c")


@pytest.fixture
def atlas(template_database, tmp_path):
    with closing(Federation(template_database, tmp_path, ["atlas"])) as federation:
        site = federation.site("atlas")
        site.add_scope("atlas")
        site.publish_dataset("atlas", "d")
        set_meta(site, Did("atlas", "d"), {"campaign": "hush", "project": "\x1b[2J", "datatype": "ann@example.org"})
        site.options["private_metdata"] = "campaign"
        yield site


@pytest.mark.long
def test_the_commands_give_the_right_spelling_and_then_the_preview(atlas):
    tried = nsync(atlas, "serve", "--dry-run")
    assert tried.returncode == 3
    assert tried.stdout.startswith(f"INCOMPLETE: [nsync] {SPELLING}")
    assert "nothing" not in tried.stdout
    for command in (["serve", "--run-once"], ["status"], ["doctor"]):
        done = nsync(atlas, *command)
        assert done.returncode != 0
        assert SPELLING in " ".join((done.stdout + done.stderr).split())
    assert signed(atlas) == "[]"

    atlas.options["private_metadata"] = atlas.options.pop("private_metdata")
    said = nsync(atlas, "serve", "--dry-run").stdout
    assert "atlas:d: PUBLIC, 3 new files, 30 B" in said
    assert "datatype of atlas:d" in said.partition("Withheld")[2]
    assert "project of atlas:d" in said.partition("Withheld")[2]
    assert said.endswith("private_metadata): campaign\n")
    as_json = nsync(atlas, "serve", "--dry-run", "--json").stdout
    assert json.loads(as_json)["records"] == [{"did": "atlas:d", "state": "PUBLIC", "files": 3, "bytes": 30}]
    assert not [text for text in ("hush", "\x1b", "ann@") if text in said + as_json]


def test_a_reload_takes_the_correction_and_refuses_a_new_mistake(atlas):
    def rename_and_reload(old, new):
        atlas.options[new] = atlas.options.pop(old)
        atlas.environment()
        node.send(signal.SIGHUP)

    node = atlas.serve()
    rename_and_reload("private_metdata", "private_metadata")
    wait_until(lambda: "d.f0" in signed(atlas), node.said)
    atlas.options["private_metadata"] += ", shifter"
    wait_until(lambda: "still publishes shifter" in nsync(atlas, "status", "--json").stdout, node.said)
    assert nsync(atlas, "serve", "--dry-run").stdout.startswith("INCOMPLETE: the running node still publishes shifter")
    rename_and_reload("private_metadata", "private_metdata")
    wait_until(lambda: f"continues with the old ones: [nsync] {SPELLING}" in node.said(), node.said)
    atlas.publish_dataset("atlas", "later")
    wait_until(lambda: "later.f0" in signed(atlas), node.said)
    assert "hush" not in signed(atlas)


def test_a_node_starts_with_a_wrong_list_and_only_takes_data_back_and_a_reload_refuses_one(atlas):
    def reload_with(**options):
        atlas.options.update(options)
        atlas.environment()
        node.send(signal.SIGHUP)

    atlas.options["private_metadata"] = atlas.options.pop("private_metdata")
    atlas.options["fts"] = FTS
    assert nsync(atlas, "serve", "--run-once").returncode == 0
    atlas.options.update(private_metadata="campaign; project", fts=f'"{FTS}"')
    atlas.publish_dataset("atlas", "later")
    atlas.detach("atlas", "d", [("atlas", "d.f0")])
    node = atlas.serve()
    wait_until(lambda: "Retract" in signed(atlas), node.said)
    problems = json.loads(nsync(atlas, "status", "--json").stdout)["problems"]
    assert [problem["code"] for problem in problems if "'campaign; project'" in problem["text"]] == ["wrong-option"]
    assert "later" not in signed(atlas)
    with atlas.engine.connect() as connection:
        assert settings.stored(connection).fts == FTS

    reload_with(private_metadata="campaign\n  project", fts=FTS)
    wait_until(lambda: "later.f0" in signed(atlas), node.said)
    reload_with(rse_expression="OpenData = True")
    wait_until(lambda: "the old ones: [nsync] rse_expression = OpenData = True is not" in node.said(), node.said)
