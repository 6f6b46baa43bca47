"""Tests a site that reaches others only through a web proxy."""

from __future__ import annotations

import pytest

from nsync.common.net import read_proxy
from nsync.errors import ConfigError
from nsync.testbed.layout import free_ports
from tests.system.sites import servers
from tests.system.sites.site import configure, wait_for


def options(proxy: str = "http://proxy.example.org:3128", direct: tuple[str, ...] = ()):
    return read_proxy(proxy, direct)


@pytest.mark.parametrize(
    ("url", "is_direct"),
    [
        ("https://nsync.example.org", False),
        ("https://nsync.LAB.example:8443/x", True),
        ("https://lab.example", True),
        ("https://fermilab.example", False),
        ("https://[::1]:8443", True),
        ("http://127.0.0.1:8440", True),
    ],
)
def test_hosts_and_domains_can_be_called_directly(url, is_direct):
    assert (options(direct=(".Lab.example", "::1")).for_url(url) is None) == is_direct


@pytest.mark.parametrize("proxy", ["proxy:3128", "http://proxy", "socks5://proxy:1080", "http://me:secret@proxy:99999"])
def test_a_wrong_proxy_is_refused_without_its_password(proxy):
    with pytest.raises(ConfigError, match="it should be http://HOST:PORT") as refused:
        options(proxy)
    assert "secret" not in str(refused.value)


def test_joining_and_gossip_go_through_the_proxy(new_site):
    ska, dune = new_site("ska"), new_site("dune")
    (port,) = free_ports(1)
    configure(dune.config, nsync={"egress_proxy": f"http://site:secret@127.0.0.1:{port}"})
    ska.url = f"https://127.0.0.1:{ska.planned.node_port}"  # with a certificate of its own, known by its pin
    ska.found()
    with servers.egress_proxy(dune.home, port):
        dune.join(ska)
        ska.publish_dataset(ska.scope, "d1")
        wait_for(lambda: "d1" in dune.names(ska.scope), ska, dune)
        assert f"CONNECT 127.0.0.1:{ska.planned.node_port}" in (dune.home / "log/egress.log").read_text()
        dune.says("peer", "ping", "ska")
        configure(dune.config, nsync={"egress_proxy": f"http://site:mistyped@127.0.0.1:{port}"})
        said = dune.says("peer", "ping", "ska", codes=(5,))
        assert "egress_proxy answers 40" in said
        assert "mistyped" not in said
    assert "egress_proxy cannot be reached" in dune.says("peer", "ping", "ska", codes=(5,))


@pytest.mark.long
def test_questions_of_rucios_server_go_through_the_proxy(sites):
    ska, dune = sites
    ska.publish_dataset(ska.scope, "d1")
    wait_for(lambda: ska.shares("d1"), ska)
    (port,) = free_ports(1)
    configure(dune.config, nsync={"egress_proxy": f"http://site:secret@127.0.0.1:{port}"})
    dune.start_apache()
    with servers.egress_proxy(dune.home, port):
        assert f"{ska.scope}:d1" in dune.user("alice", "nsync", "query", f"{ska.scope}:*", "--instance", "ska")
    assert f"CONNECT 127.0.0.1:{ska.planned.server_port}" in (dune.home / "log/egress.log").read_text()
