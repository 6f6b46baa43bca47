"""Tests the manual's robots.txt at an Apache that sends all paths to Rucio, as its image does."""

import re
import textwrap
from urllib.robotparser import RobotFileParser

import pytest
import requests

from nsync.testbed.layout import LOOPBACK, free_ports
from tests.support.documentation import ROOT
from tests.support.testbeds import open_directory
from tests.system.sites import servers

pytestmark = pytest.mark.servers


def test_search_engines_may_read_the_public_pages_and_nothing_else():
    section = (ROOT / "docs/operator/readers.md").read_text().partition("## Search engines")[2]
    robots, alias, *_ = map(textwrap.dedent, re.findall(r"(?m)(?:^    .*\n)+", section))
    (port,) = free_ports(1)
    with open_directory() as home, requests.Session() as session:
        for name in ("etc", "log"):
            (home / name).mkdir()
        (home / "robots.txt").write_text(robots)
        tls, session.trust_env = servers.certificates(home), False
        with servers.apache(home, port, tls, {}, directives=alias.replace("/var/www/html", str(home))):
            served = session.get(f"https://{LOOPBACK}:{port}/robots.txt", verify=str(tls.authority), timeout=60)
    crawler = RobotFileParser()
    crawler.parse(served.text.splitlines())
    (sitemap,) = crawler.site_maps()
    paths = (sitemap, "/nsync/public/page?scope=a&name=b", "/dids/a/b")
    assert [crawler.can_fetch("*", path) for path in paths] == [True, True, False]
