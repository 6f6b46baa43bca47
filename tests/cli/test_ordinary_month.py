"""Plays an ordinary month of two members. After each event `nsync status --nagios` ends with 0 at
both, or one member has one problem, and its advice leads there.

With NSYNC_RECORDS=FOLDER, the records in its JSON files are imported too, such as those of a
portal. Their storage is not asked.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import zlib
from contextlib import ExitStack
from pathlib import Path

import pytest
from rucio.common.types import InternalScope
from rucio.core import rule

from nsync.core.namespace.keys import Did
from nsync.importing.records import reading
from nsync.records.file_lists import has_indexes
from nsync.records.versions import SUPERSEDES, with_link
from tests.support.advice.bed import Bed
from tests.support.advice.printed import Printed
from tests.support.bridge import foreign_links
from tests.support.bridge.curating import set_open_data
from tests.support.bridge.held_files import content
from tests.support.databases.instances import ROOT
from tests.support.idle_nodes import wait_until_idle

pytestmark = [pytest.mark.postgres, pytest.mark.timeout(600)]

STORAGE = "root://eos.invalid//eos/open/"


def file(name, data=b"events", **more):
    return {"uri": STORAGE + name, "size": len(data), "checksum": f"adler32:{zlib.adler32(data):08x}", **more}


INDEX = json.dumps([file("run/a.root"), file("run/b.root")]).encode()
WITH_INDEX = {
    "recid": "900002",
    "files": [file("run/index.json", INDEX, type="index.json")],
    "distribution": {"number_files": 2, "size": 12},
}
RECORDS = [
    {"recid": "900001", "files": [file("plain.root")]},
    WITH_INDEX,
    {"recid": "900003", "files": [file("lost/index.json", type="index.json")], "distribution": {"number_files": 9}},
    {"recid": "900004", "distribution": {"availability": "ondemand", "number_files": 29, "size": 73407378326}},
]


def all_records():
    folder = os.environ.get("NSYNC_RECORDS")
    paths = sorted(Path(folder).glob("*.json")) if folder else []
    return [*RECORDS, *(record for path in paths for record in reading.records_in(path))]


def nagios(bed):
    """Returns the exit codes at atlas and cms, once their nodes have nothing left to do."""
    wait_until_idle(*bed.members)
    answers = [at.run(["nsync", "status", "--nagios"]) for at in bed.members]
    print(*(answer.stdout for answer in answers), sep="")
    return [answer.returncode for answer in answers]


def only_problem(at):
    """Returns what `nsync status` prints. It must have exactly one problem."""
    printed = at.says("status", code=4)
    print(printed)
    assert len(re.findall(r"(?m)^[a-z-]+: ", printed)) == 1, printed
    return Printed(at, printed)


def import_records(bed):
    """Some records have index files that cannot be read at first, and one is only on demand."""
    atlas, indexes = bed.atlas, bed.directory / "indexes"
    indexes.mkdir()

    def imports(records, *options, code=0):
        (path := bed.directory / "records.json").write_text(json.dumps(records))
        arguments = [str(path), "--scope", atlas.scope, "--indexes", str(indexes), *options]
        atlas.says("import", "records", *arguments, code=code)

    imports(all_records(), "--publish", code=4)
    assert nagios(bed) == [1, 0]
    advice = only_problem(atlas)
    assert all(option in advice for option in ("--expand-indexes", "--indexes DIR", "--suspend"))
    (indexes / "index.json").write_bytes(INDEX)
    imports([WITH_INDEX], "--publish", "--expand-indexes")
    imports([record for record in all_records() if has_indexes(record) and record != WITH_INDEX], "--suspend")
    assert {"record-900001", "record-900002", "record-900004"} <= bed.cms.shows(atlas.scope)


def add_rules_of_users(bed):
    """Users of both members want a scratch copy of an imported record for 30 days."""
    dids = [{"scope": InternalScope(bed.atlas.scope), "name": "record-900001"}]
    for at in bed.members:
        with at.session() as session:
            rule.add_rule(dids, ROOT, 1, "DISK", "NONE", None, 30 * 86_400, False, None, session=session)


def have_a_downtime(bed):
    """The disk of atlas is not mounted, while its web server goes on answering."""
    atlas, shelf = bed.atlas, bed.atlas.storage.shelf
    mounted, shelf.files = shelf.files, {}
    atlas.configure(probe_interval="3")
    atlas.node.send(signal.SIGHUP)
    bed.wait(lambda: "SE is down" in atlas.node.said(), bed.said)
    assert nagios(bed) == [2, 0]
    only_problem(atlas).paste("rucio rse update")
    bed.wait(lambda: nagios(bed) == [1, 0], bed.said)
    advice = only_problem(atlas)
    assert "detach" not in advice
    shelf.files = mounted
    advice.paste("rucio rse update")


def have_a_clash_of_scopes(bed):
    """atlas publishes two datasets in a scope whose name a private one has at cms."""
    cms = bed.cms
    for at in bed.members:
        at.add_scope("atlas.raw")
    for name in ("run1", "run2"):
        bed.atlas.storage.publish(name, 1, "atlas.raw")
    assert nagios(bed) == [0, 1]
    advice = only_problem(cms)
    assert advice.text.count("'atlas.raw:OTHER' to scope_map") == 1
    assert "SIGHUP" in advice
    cms.configure(scope_map="atlas.raw:OTHER")
    cms.node.send(signal.SIGHUP)
    bed.wait(lambda: cms.shows("OTHER") == {"run1", "run2"}, bed.said)


def publish_an_erratum(bed):
    """A new version replaces a dataset of a release, and the curator suspends the old one."""
    atlas, scope = bed.atlas, bed.atlas.scope
    atlas.storage.publish("d1-v2", 1, scope)
    set_open_data(atlas, Did(scope, "d1-v2"), meta=with_link({}, {SUPERSEDES: f"{scope}:d1"}))
    foreign_links.suspend(atlas, Did(scope, "d1"))
    assert nagios(bed) == [1, 0]
    for command in only_problem(atlas).command("rucio did update").split(" && "):
        assert atlas.run(shlex.split(command)).returncode == 0
    bed.wait(lambda: bed.cms.children(scope, "release") == {"d1-v2", "d2"}, bed.said)


def test_both_members_are_green_after_each_event_or_its_advice(postgres_server, rucio_on_postgres, tmp_path):
    with ExitStack() as opened:
        bed = Bed(postgres_server, rucio_on_postgres, tmp_path, opened)
        atlas = bed.atlas
        datasets = [bed.publish(files=1) for _ in range(7)]  # more than a check names one by one
        parts = [Did(atlas.scope, "d1"), Did(atlas.scope, "d2")]
        foreign_links.make_public(atlas, foreign_links.container(atlas, Did(atlas.scope, "release"), parts))

        for event in (import_records, add_rules_of_users, have_a_downtime, have_a_clash_of_scopes, publish_an_erratum):
            event(bed)
            assert nagios(bed) == [0, 0], event.__name__
        for data in datasets:
            assert bed.cms.children(data.scope, data.name) == set(data.files)
            assert content(data.files[0]) in atlas.storage.shelf.files.values()
