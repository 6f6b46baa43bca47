"""Tests of the [nsync] section of rucio.cfg: each mistake gives one text that names the option, its
value, and what it should be."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timezone
from pathlib import Path

import pytest

pytest.importorskip("rucio")  # its functions read the file

from nsync.errors import ConfigError
from nsync.importing.remote.login import SourceLogin, completed
from nsync.instance import config
from nsync.rucio_bridge.capture.polling import PollingSettings
from nsync.transport.http import tls
from tests.support.fixed_keys import CHARTER, KEYS, URLS, charter_document, load

Options = dict[str, str]


@pytest.fixture
def options(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Options:
    """Returns the smallest configuration that works. nsync reads whatever a test puts in, as if it
    were in the file."""
    (tmp_path / "charter.json").write_text(charter_document(URLS))
    KEYS["cms"].save(tmp_path / "nsync.key")
    found = {"instance": "cms", "key": f"{tmp_path}/nsync.key", "listen": "127.0.0.1:8440"}

    def config_get(section: str, option: str, default: object = None, **_: object) -> object:
        return found.get(option, default) if section == "nsync" else default

    monkeypatch.setattr(config, "_charters", lambda *_: 2 * (load((tmp_path / "charter.json").read_text()),))
    monkeypatch.setattr(config, "config_get", config_get)
    monkeypatch.setattr(config, "read_config_table", lambda section, option: found.get(f"table {section} {option}"))
    monkeypatch.setattr(config.options, "config_get", config_get)
    return found


def test_the_least_that_works(options: Options) -> None:
    settings = config.read()
    assert (settings.host, settings.port, settings.source_address, settings.metrics) == ("127.0.0.1", 8440, None, None)
    assert (settings.sleep_time_s, settings.gossip_interval_s, settings.replica_interval_s) == (0.5, 5.0, 10.0)
    assert (settings.polling, settings.audit_interval_s) == (None, 86_400)


def test_the_expression_in_rucios_table_is_used_unless_nsync_has_its_own(options: Options) -> None:
    assert config.read().rse_expression == "OpenData=True"
    options["table opendata rse_expression"] = "portal=True"
    assert config.read().rse_expression == "portal=True"
    options["rse_expression"] = "lent=True"
    assert config.read().rse_expression == "lent=True"


def test_large_publications_are_limited_unless_that_is_turned_off(options: Options) -> None:
    assert config.read().publish_max == 1_000_000
    options["publish_max"] = "0"
    assert config.read().publish_max == 0


def test_who_polls_audits_by_itself(options: Options) -> None:
    options["capture"] = "poll"
    settings = config.read()
    assert (settings.polling, settings.audit_interval_s) == (PollingSettings(10, 120), 3600)
    options.update(poll_interval="5", poll_overlap="600", audit_interval="0")
    settings = config.read()
    assert (settings.polling, settings.audit_interval_s) == (PollingSettings(5, 600), 0)


@pytest.mark.parametrize("option", ["instance", "key", "listen"])
def test_what_is_required(options: Options, option: str) -> None:
    del options[option]
    with pytest.raises(ConfigError, match=f"\\[nsync\\] {option} is not set in /.*/rucio.cfg"):
        config.read()


@pytest.mark.parametrize(
    ("option", "values"),
    [
        ("sleep_time", ("soon", "", "0", "-1", "nan", "inf", "1e9")),
        ("capture", ("Poll", "trigger", "")),
        ("poll_interval", ("0", "-1")),
        ("poll_overlap", ("0", "a minute")),
        ("audit_interval", ("-1", "daily")),
        ("replica_interval", ("-1", "10 s")),
        ("gossip_interval", ("5 s", "0", "-0.1", "nan")),
        (
            "listen",
            (
                "8440",
                ":8440",
                "127.0.0.1",
                "127.0.0.1:",
                "127.0.0.1:0",
                "127.0.0.1:65536",
                "127.0.0.1:-1",
                "127.0.0.1:²",
                "h:" + "9" * 5000,
            ),
        ),
        ("metrics", ("9440", "127.0.0.1:99999")),
        ("source_address", ("atlas.example.org", "127.0.0.1:80", "127.0.0.256", "x")),
        (
            "scope_map",
            (
                "nobody:far",
                "cms:far",
                "atlas:belle2.x",
                "atlas:far,atlas:b",
                "atlas:far,belle2:far",
            ),
        ),
        ("scope_map", ("atlas:" + "f" * 300, "atlas:..")),
        ("instance", ("dune",)),
        ("fts", ("https://" + "f" * 250,)),
        ("distance", ("0", "-1", "far", "1.5", "1000001")),
    ],
)
def test_what_cannot_be_is_named(options: Options, option: str, values: tuple[str, ...]) -> None:
    for value in values:
        options[option] = value
        with pytest.raises(ConfigError, match=rf"\[nsync\] {option}"):
            config.read()


@pytest.mark.parametrize(
    ("option", "value", "expected"),
    [
        ("sleep_time", "0.01", {"sleep_time_s": 0.01}),
        ("gossip_interval", "86400", {"gossip_interval_s": 86400}),
        ("listen", "0.0.0.0:65535", {"host": "0.0.0.0", "port": 65535}),
        ("source_address", "::1", {"source_address": "::1"}),
        ("metrics", "127.0.0.1:1", {"metrics": ("127.0.0.1", 1)}),
    ],
)
def test_what_is_at_the_edge_is_taken(options: Options, option: str, value: str, expected: dict[str, object]) -> None:
    options[option] = value
    settings = config.read()
    assert {name: getattr(settings, name) for name in expected} == expected


def test_scopes_are_mapped_and_none_that_is_shared(options: Options) -> None:
    assert config.read().scope_map == {}
    options["scope_map"] = "atlas.shared:far.atlas, belle2:far.belle2"
    assert config.read().scope_map == {"atlas.shared": "far.atlas", "belle2": "far.belle2"}
    options["shared_scopes"] = "cms,atlas.shared"
    with pytest.raises(ConfigError, match=r"scope_map: a scope that has another name .* remove atlas.shared from"):
        config.read()


@pytest.mark.parametrize("between", [",", " , ", "\n", ",\n"])
def test_all_lists_take_commas_and_lines(options: Options, between: str) -> None:
    lists = {
        "shared_scopes": ("cms", "cms.open"),
        "private_metadata": ("note", "review_*"),
        "scope_map": ("atlas:far.a", "belle2:far.b"),
        "mirrors": ("atlas", "belle2"),
        "fts": ("https://a:8446", "https://b"),
        "allow_storage": ("root://eos/open/", "https://[::1]/open/"),
        "egress_direct": (".example.org", "::1"),
    }
    assert lists.keys() == config.options.LISTS.keys()
    options.update({name: between + between.join(items) + between for name, items in lists.items()})
    settings = config.read()
    assert settings.misread == {}
    assert lists == {
        "shared_scopes": settings.shared_scopes,
        "private_metadata": settings.private_metadata,
        "scope_map": tuple(map(":".join, settings.scope_map.items())),
        "mirrors": settings.mirrors,
        "fts": tuple(settings.storage.fts.split(",")),
        "allow_storage": settings.storage.allowed,
        "egress_direct": settings.egress.direct,
    }


@pytest.mark.parametrize(
    ("option", "values"),
    [
        ("shared_scopes", ("cms open", "cms;cms.open", '"cms"', "[cms]", "cms.*", "cms.open # not this, cms")),
        ("private_metadata", ("a b", "a;b", "a|b", "'a'", "“a”", "a # ours", "authors[].email", "a\u200b")),
        ("scope_map", ("atlas", "atlas:", ":far", "atlas:a:b", "atlas:far away")),
        ("mirrors", ("atlas;belle2", '"all"', "atlas # not all")),
        ("fts", ("fts.example.org", "https://", "https://a https://b", "https://a;https://b")),
        ("allow_storage", ("true", "eos.example.org/eos", "root://eos", "root:///eos", "https://h:99999/")),
        ("egress_direct", ("*.example.org", "example.org:443", "http://example.org", "a;b")),
    ],
)
def test_a_wrong_list_is_misread_and_shares_nothing(options: Options, option: str, values: tuple[str, ...]) -> None:
    for value in values:
        options[option] = value
        settings = config.read()
        assert list(settings.misread) == [option], value
        assert settings.misread[option].startswith(f"[nsync] {option}")
        assert (settings.shared_scopes, settings.mirrors) == ((), None)


def test_without_tls_only_this_host_is_called() -> None:
    (cms,) = (one for one in CHARTER.instances if one.name == "cms")
    for url in ("https://cms.example.org", "http://127.0.0.1:8440", "http://[::1]:8441", "http://localhost:1"):
        assert tls.why_not_called(replace(cms, url=url)) is None
    for url in ("http://cms.example.org", "http://127.0.0.1.example.org"):
        assert "cms has to give cms an https:// URL in its manifest" in (
            tls.why_not_called(replace(cms, url=url)) or ""
        )


def test_a_certificate_has_its_key_and_the_pin_of_the_charter(options: Options, tmp_path: Path) -> None:
    certificate = tls.make_certificate(tmp_path, datetime.now(timezone.utc))
    options["tls_cert"] = f"{tmp_path}/tls.pem"
    with pytest.raises(ConfigError, match="tls_cert and tls_key: set both"):
        config.read()
    options["tls_key"] = f"{tmp_path}/tls.key"
    assert config.read().tls is not None
    pinned = charter_document(URLS, pins={"cms": [certificate.hex()]})
    (tmp_path / "charter.json").write_text(pinned)
    assert config.read().tls is not None
    (tmp_path / "tls.key").chmod(0o640)
    with pytest.raises(ConfigError, match=r"can be read by other users \(mode 640\); run 'chmod 600"):
        config.read()
    (tmp_path / "charter.json").write_text(charter_document(URLS, pins={"cms": ["00" * 32]}))
    with pytest.raises(ConfigError, match=f"has the pin {certificate.hex()}, which its manifest does not have for cms"):
        config.read()
    (tmp_path / "charter.json").write_text(charter_document({**URLS, "cms": "http://127.0.0.1:1"}))
    with pytest.raises(ConfigError, match=r"tls_cert is set, but its manifest has http://127.0.0.1:1 for cms"):
        config.read()


def test_what_is_no_certificate_is_named(options: Options, tmp_path: Path) -> None:
    options["tls_cert"], options["tls_key"] = f"{tmp_path}/tls.pem", f"{tmp_path}/tls.key"
    with pytest.raises(ConfigError, match=r"tls_key = .*: No such file"):
        config.read()
    for name in ("tls.pem", "tls.key"):
        (tmp_path / name).write_text("nonsense")
    with pytest.raises(ConfigError, match="not a certificate and its key"):
        config.read()


@pytest.mark.parametrize("comment", ["  # ours, see https://wiki.example.org", "\t; ask bob@example.org"])
def test_a_comment_is_no_part_of_a_url(options: Options, comment: str, tmp_path: Path) -> None:
    url = "https://host.example.org:8446"
    urls = {"fts": url, "allow_storage": f"{url}/open/", "egress_proxy": "http://me:a;b@proxy:80", "egress_direct": "a"}
    options.update(urls)
    plain = config.read()
    options.update({name: value + comment for name, value in urls.items()})
    assert (config.read().storage, config.read().egress) == (plain.storage, plain.egress)
    assert plain.egress.url == urls["egress_proxy"]

    client = tmp_path / "client.cfg"
    client.write_text(
        f"[client]\nrucio_host = {url}{comment}\nauth_host = {url}{comment}\n"
        "auth_type = userpass\nusername = me\npassword = a #b\n"
    )
    login = completed(SourceLogin(), url, client)
    assert (login.auth_url, login.password) == (url, "a #b")


def test_a_reading_command_says_what_a_bad_value_means_for_the_node(
    options: Options, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(config, "_stored_charters", lambda: (CHARTER, CHARTER))
    options["bulk"] = "many"
    with pytest.raises(ConfigError, match=r"bulk = many.*a running node keeps its old settings"):
        config.read_public()
