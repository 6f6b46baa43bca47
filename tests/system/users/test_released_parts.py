"""Tests that the reader finds the parts in a container, which the last release does not name."""

from __future__ import annotations

import sys

import pytest

from nsync.testbed import control, layout
from nsync.testbed.instance import client_environment, reader_environment
from tests.support.testbeds import NSYNC, open_directory, run, running, succeed
from tests.support.waiting import wait_until
from tests.support.web.released_server import await_server, server

pytestmark = [pytest.mark.servers, pytest.mark.postgres, pytest.mark.long, pytest.mark.timeout(600)]

PART, DOI = "opendata-cms-1000001", "10.5072/CMS.OPENDATA-CMS-1000001"
PUBLISH = f"""
from rucio.client import Client
rucio = Client()
first = next(rucio.list_files("cms", {PART!r}))["name"]
for name, kind, child in (("parent", "DATASET", first), ("all", "CONTAINER", "parent")):
    rucio.add_did("cms", name, kind)
    rucio.attach_dids("cms", name, [dict(scope="cms", name=child)])
    rucio.close("cms", name)
    rucio.add_opendata_did(scope="cms", name=name)
    rucio.update_opendata_did(scope="cms", name=name, state="PUBLIC")
rucio.update_opendata_did(scope="cms", name="parent", meta=dict(relations=[dict(type="isParentOf", doi={DOI!r})]))
"""


def test_a_container_does_not_pass_for_whole_without_the_parts_of_its_record(tmp_path):
    with open_directory() as directory, running(layout.plan(directory / "bed", 2, "postgresql", "https")) as bed:
        cms = bed.instance("cms")
        root, reader = client_environment(cms, "root"), reader_environment(cms, tmp_path)
        sizes = ("--count=1", "--files=2", "--events=100", "--workers=1")
        succeed(root, *NSYNC, "produce", "--testbed", str(bed.directory), *sizes)
        succeed(root, sys.executable, "-c", PUBLISH)
        wait_until(lambda: "has 1 part" in run(reader, *NSYNC, "files", "cms:all").stderr, "it is published")
        for instance in bed.instances:  # or the reader could ask the other one
            control.kill(bed, instance.name, "server")
            await_server(instance, is_up=False)
        with server(cms, is_released=True):
            for user in (reader, root):
                done = run(user, *NSYNC, "files", "cms:all")
                assert (done.returncode, f"has 1 part (cms:{PART})" in done.stderr) == (1, True), done.stderr
                assert len(succeed(user, *NSYNC, "files", "cms:all", "--with-parts").splitlines()) == 2
