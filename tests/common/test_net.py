"""Tests the rules for outgoing HTTP, and that `doctor` keeps those of readers."""

import time
from email.utils import formatdate
from itertools import repeat

import pytest

from nsync.common import net
from nsync.common.net import HttpPolicy
from nsync.monitoring.checks.anonymous_read import ask_server
from tests.support.web.made_up_members import Said, members, refusal  # noqa: F401 - a fixture

URL = "https://a.invalid/x"
LOCATIONS = ["/y", "https://b.invalid/", "http://b.invalid/", "file:///y", "https://["]


@pytest.mark.parametrize(
    ("policy", "followed", "proxy"),
    [
        (HttpPolicy.MEMBER, 2, "http://shell.invalid"),
        (HttpPolicy.STORAGE, 3, "http://shell.invalid"),
        (HttpPolicy.IMPORT_SOURCE, 0, "http://shell.invalid"),
        (HttpPolicy.OTHER_INSTANCE, 0, "http://site.invalid"),
        (HttpPolicy.DOCTOR_MEMBER, 2, "http://site.invalid"),
        (HttpPolicy.DOCTOR_STORAGE, 1, None),
    ],
)
def test_each_client_has_its_own_redirects_and_proxy(policy, followed, proxy, monkeypatch):
    for location in LOCATIONS[:followed]:
        net.RedirectChain(policy, URL).follow(location)
    for location in LOCATIONS[followed:]:
        with pytest.raises(net.AnswerRefused):
            net.RedirectChain(policy, URL).follow(location)
    monkeypatch.setenv("https_proxy", "http://shell.invalid")
    monkeypatch.setenv("no_proxy", "localhost")
    assert net.proxy_for(policy, URL, net.EgressProxy("http://site.invalid")) == proxy


def test_retry_after_is_seconds_or_a_date():
    waits = {"7": 7, "9" * 5000: 1e9, "Sun Nov  6 08:49:37 1994": 0, **dict.fromkeys(("", "-1", "nan", "²", "soon"))}
    assert {text: net.retry_after_s({"Retry-After": text}) for text in waits} == waits
    assert 500 < net.retry_after_s({"Retry-After": formatdate(time.time() + 600, usegmt=True)}) <= 600


def test_an_endless_body_is_refused():
    assert net.read_body([b"a", b"b"], 2) == b"ab"
    with pytest.raises(net.AnswerRefused, match="more than 1 MiB"):
        net.read_body(repeat(bytes(1000)), 2**20)


def test_doctor_ignores_the_proxy_of_the_shell_and_tells_who_refuses(members, monkeypatch):  # noqa: F811
    for name in ("http_proxy", "all_proxy"):
        monkeypatch.setenv(name, members.cms.url)
    monkeypatch.setenv("no_proxy", "a.invalid")
    assert ask_server(members.atlas.url, net.DIRECT).instance == "atlas"
    assert not members.cms.requests
    members.atlas.fault = lambda route, asked: refusal(403, "AccessDenied", "off")
    assert ask_server(members.atlas.url, net.DIRECT).is_off
    members.atlas.fault = lambda route, asked: Said(403)
    assert ask_server(members.atlas.url, net.DIRECT) == (None, "it refuses with 403: Forbidden", False)
