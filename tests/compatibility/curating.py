"""Runs the commands that read, keep and import open data, and lists the keys of their JSON.

Like `observed`, it also runs within the released commit.
"""

from __future__ import annotations

import json
from contextlib import ExitStack, closing
from pathlib import Path

from nsync.testbed import layout
from nsync.testbed.instance import client_environment, server_environment
from nsync.testbed.layout import RucioInstance
from nsync.testbed.site import lent_rse
from tests.compatibility.observed import Notes, Operator, found
from tests.support import testbeds
from tests.support.idle_nodes import wait_until_idle
from tests.support.waiting import wait_until

RECORD = {
    "recid": "1",
    "title": "Dimuon events",
    "files": [{"uri": "root://eos.example.org//open/a.root", "size": 7, "checksum": "sha1:" + "0f" * 20}],
}


def curators(template: Path, empty_rucio_url: str, directory: Path) -> set[str]:
    """Returns the lines. `empty_rucio_url` names a Rucio on PostgreSQL, for the imports."""
    notes = Notes()
    with ExitStack() as opened:
        ska, dune = (
            opened.enter_context(closing(Operator(directory, one, notes, template))) for one in ("ska", "dune")
        )
        for step in (found, _copy, _mirror, _keep, _take_back):
            step(ska, dune)
    with (
        testbeds.open_directory() as parent,
        testbeds.running(layout.plan(parent / "testbed", 1, "postgresql", "https")) as bed,
        closing(Operator(directory, "lhcb", notes, url=empty_rucio_url)) as lhcb,
    ):
        (atlas,) = bed.instances
        notes.run(client_environment(atlas), "produce", "--testbed", bed.directory, "--count=1", "--files=2")
        _read_and_verify(atlas, notes)
        _import(lhcb, atlas)
        _redact(lhcb)
        _curate(atlas, directory / "muons", notes)
    _inherit(template, directory / "succession", notes)
    return notes.lines


def _copy(ska: Operator, dune: Operator) -> None:
    for name in ("mirrored", "d1"):
        ska.publish_dataset("ska.open", name, files=2)
        dune.sync_until(f"SELECT 1 FROM dids_opendata WHERE name = '{name}'")
        dune.add_files("ska.open", [f"{name}.f0", f"{name}.f1"])


def _mirror(ska: Operator, dune: Operator) -> None:
    dune.json("mirror add", "ska.open:mirrored", "--name", "m", "--rse", "DISK", "--budget", "1kB", "--yes")
    dune.json("mirror add", "--name", "m", "--budget", "1B", "--yes", when="the budget is too small")
    dune.json("mirror list")
    dune.json("mirror remove", "m", "--yes", "--last-copies")


def _keep(ska: Operator, dune: Operator) -> None:
    dune.add_rule("ska.open", "d1")
    ska.delete_did("ska.open", "d1")
    wait_until(lambda: dune.json("serve", "--run-once") and dune.json("did kept")["kept"], ska.said)
    dune.json("did release", "ska.open:d1", "--last-copies")


def _take_back(ska: Operator, dune: Operator) -> None:
    ska.publish_dataset("ska.open", "d2")
    ska.edit("UPDATE dids SET events = -1 WHERE name = 'd2.f0'")
    # Changes that the node has yet to read would be listed by chance.
    wait_until(lambda: ska.query("SELECT 1 FROM nsync_withheld"), ska.said)
    wait_until(lambda: not ska.query("SELECT 1 FROM nsync_outbox"), ska.said)
    ska.json("did withheld")
    ska.call("did withheld", when="something is withheld")
    ska.json("did withdraw", "ska.open:d2", "--reason", "embargo")
    ska.json("did withdrawn")
    ska.json("did confirm", when="no replica is unconfirmed")
    ska.json("bridge allow", "ska.shared")
    ska.json("charter expel", "dune", "--yes")


def _inherit(template: Path, directory: Path, notes: Notes) -> None:
    directory.mkdir()
    with ExitStack() as opened:
        ska, dune, heir = (
            opened.enter_context(closing(Operator(directory, name, notes, template)))
            for name in ("ska", "dune", "heir")
        )
        found(ska, dune)
        ska.json("key relist", ska.public_key, "--yes")
        signing = ("--root", directory / "new.key", "--yes")
        ska.says("charter", "keygen", str(directory / "new.key"))
        dune.serve()
        ska.json("charter roots", "dune", *signing)
        wait_until(lambda: dune.json("approve"), dune.said)
        dune.json("approve", "dune", "--yes")
        wait_until(lambda: "heir ska" in ska.says("charter", "show"), ska.said)
        dune.stop()
        heir.json("join", ska.json("invite")["invitation"], "--url", heir.url, "--name", "dune-heir", *signing)
        heir.serve()
        heir.json("charter retire", "dune", "--storage-gone", *signing)


def _read_and_verify(atlas: RucioInstance, notes: Notes) -> None:
    reader, operator = client_environment(atlas), server_environment(atlas)

    def records() -> list[dict[str, str]]:
        return list(notes.run(reader, "query", "--from", atlas.server_url)["dids"])

    wait_until(records, lambda: "a record")
    wait_until_idle(atlas)
    did = "{scope}:{name}".format(**records()[0])
    notes.run(reader, "query", "--counts", "--from", atlas.server_url)
    for command in ("cite", "files"):
        notes.run(reader, command, did, "--from", atlas.server_url)
    notes.run(operator, "verify", when="all files are right")
    min(one for one in atlas.storage.rglob("*") if one.is_file()).write_bytes(b"damaged")
    notes.run(operator, "verify", "--max-bad", "100%", when="a file is damaged")
    wait_until_idle(atlas)
    wait_until(lambda: Notes().run(operator, "copies")["summary"]["settled"], lambda: "a settled count")
    notes.run(operator, "copies")
    notes.run(operator, "copies", did)


def _import(lhcb: Operator, source: RucioInstance) -> None:
    lhcb.json("init", *lhcb.described)
    (records := lhcb.home / "records.json").write_text(json.dumps([RECORD]), encoding="utf-8")
    lhcb.json("import records", records, "--scope", "lhcb.open", when="all records are imported")
    config = client_environment(source)["RUCIO_CONFIG"]
    lhcb.json("import rucio", source.server_url, "--client-config", config, "--prefix", "lhcb.")
    lhcb.json("import source list")
    lhcb.json("status")


def _redact(lhcb: Operator) -> None:
    records, did = lhcb.home / "records.json", "lhcb.open:record-1"
    for title in ("Muons of a person", "Muons"):
        records.write_text(json.dumps([{**RECORD, "title": title}]), encoding="utf-8")
        lhcb.json("import records", records, "--scope", "lhcb.open", "--publish")
        lhcb.json("serve", "--run-once")
    assert lhcb.json("did redact", did, "--yes", when="the home alone is a majority")["fields"]
    lhcb.json("serve", "--run-once")
    assert lhcb.json("did status", did)["redaction"]["instances"]


def _curate(atlas: RucioInstance, folder: Path, notes: Notes) -> None:
    curator, did = client_environment(atlas), "atlas.curated:dimuon-events"
    testbeds.rucio(atlas, "scope", "add", "atlas.curated", "--account", "root")
    folder.mkdir()
    for name in ("changed", "removed", "excluded"):
        (folder / name).write_text(name)
    upload = ("upload", "--rse", lent_rse(atlas), "--exclude", "excluded", "--record", did, folder)
    notes.run(curator, *upload, "--dry-run")
    notes.run(curator, *upload)
    (folder / "changed").write_text("corrected")
    (folder / "removed").unlink()
    notes.run(curator, *upload, "--replace", "--doi", "10.5072/atlas.muons", "--publish", "--yes")
    search = ("query", "--text", "dimuon events unicorn", "--closest", "--from", atlas.server_url)
    wait_until(lambda: Notes().run(curator, *search)["dids"], lambda: "a close hit")
    wait_until_idle(atlas)
    notes.run(curator, *search)
    notes.run(curator, "cite", did, "--from", atlas.server_url)  # without a document, parts are missing
    testbeds.rucio(atlas, "opendata", "did", "update", "--state", "suspended", did)
    notes.run(server_environment(atlas), "did withdraw", did, "--with-content", "--delete-files", "--yes")
    _publish_a_draft(atlas, folder.with_name("draft"), notes)


def _publish_a_draft(atlas: RucioInstance, folder: Path, notes: Notes) -> None:
    curator, did = client_environment(atlas), "atlas.curated:guide"
    folder.mkdir()
    (folder / "guide.txt").write_text("a guide")
    Notes().run(curator, "upload", "--rse", lent_rse(atlas), "--record", did, folder)
    notes.run(curator, "publish", did, "--yes")
