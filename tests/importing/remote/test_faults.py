"""Tests that no fault of a source makes part of a dataset, or a removal."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from typing import Optional
from unittest.mock import Mock

import pytest
from rucio.common.types import InternalScope
from rucio.core import replica
from rucio.core.rse import get_rse_id
from werkzeug.wrappers import Request, Response

from nsync.common.clocks import wall_ms
from nsync.core.namespace.keys import Did
from nsync.importing.remote import reading
from nsync.importing.remote.choice import SourceChoice
from nsync.importing.remote.connection import SourceRefusal
from nsync.importing.remote.plan import SourceView
from nsync.importing.writer.importer import Importer
from nsync.monitoring.checks.table import CHECKS
from tests.support import cli
from tests.support.bridge.remote import Fault, RemoteSite, cut
from tests.support.bridge.storage import subject_of
from tests.support.plugins.repetitions import times

FREELY = ("--max-removals", "100")
STREAMS = ("/dids/bulkmeta", "/dids/bulkfiles", "/replicas/list", "/c/dids", "/rses/")


def answering(path: str, status: int, body: str = "") -> Fault:
    return lambda request, _: Response(body, status) if path in request.path else None


def problems(site: RemoteSite, later_ms: int = 0) -> list[str]:
    with subject_of(site.home) as subject:
        subject.now_ms = wall_ms() + later_ms
        found = [one for code, check in CHECKS.items() if code.startswith("source-") for one in check.run(subject)]
    return [one.code for one in found if f"source {site.scope}:" in one.text]


def lose_replicas(site: RemoteSite, *names: str) -> None:
    with site.source.session() as session:
        files = [{"scope": InternalScope(site.scope), "name": name} for name in names]
        replica.delete_replicas(get_rse_id(site.rse, session=session), files, session=session)


def test_a_stream_that_ends_early_gives_no_part_of_a_dataset(site: RemoteSite) -> None:
    site.dataset("a", 3, None)
    site.dataset("b", 3, None)
    site.container("c", "a", "b")
    for path in STREAMS[1 : times(2, 4)]:
        site.server.fault = cut(path, 1)
        assert "failed" in site.results(code=3).values()
        assert site.home.names(site.scope) == set()
    assert problems(site) == ["source-fails"]
    site.server.fault = cut("/dids/bulkfiles", 4, times=1)
    assert site.run()["files"] == 6
    assert problems(site) == []


def test_a_cut_list_hides_no_empty_dataset_of_a_container(site: RemoteSite) -> None:
    site.dataset("empty", 0, None)
    site.container("c", "empty")
    site.server.fault = cut("/c/dids", 0, times=1)
    site.run()
    assert site.home.children(site.scope, "c") == {"empty"}


def test_a_container_that_cannot_be_listed_fails_with_the_answer_of_the_source(site: RemoteSite) -> None:
    site.dataset("empty", 0, None)
    site.container("c", "empty")
    site.server.fault = answering("/c/dids", 403)
    found = site.run(code=3)
    assert "answers 403" in found["dids"][0]["problems"][0]["text"]
    assert found["warnings"] == []


def test_no_error_and_no_empty_answer_removes_anything(site: RemoteSite) -> None:
    site.dataset("a", 2, None)
    site.dataset("empty", 0, None)
    site.container("c", "a", "empty")
    site.run()
    before = site.home.rows()
    denial = json.dumps({"ExceptionClass": "OpenDataDataIdentifierNotFound", "ExceptionMessage": "of another"})
    faults = [
        *(cut(path, 0) for path in STREAMS),
        cut("/c/dids", 1),
        answering("/opendata/dids", 200, '{"total": 0, "dids": []}'),
        answering("/opendata/dids/", 200, "{}"),
        answering("/opendata/dids", 200),
        answering("/opendata/dids/", 404, denial),
        answering("/opendata", 404, "<html>"),
        answering("/dids/", 503),
        answering("/replicas/", 401),
        answering("/meta", 500),
        answering("/ping", 302),
    ]
    for site.server.fault in faults[:: times(5, 1)]:
        done = cli.run(*site.arguments(*FREELY))
        assert done.returncode != 0, done.stdout + done.stderr
        assert site.home.rows() == before


def test_an_empty_list_of_open_data_takes_no_state_and_frees_no_draft(site: RemoteSite) -> None:
    site.dataset("public", 1)
    site.container("c", "public")
    site.run()
    site.dataset("draft", 1, "DRAFT")
    site.server.fault = lambda request, _: Response('{"dids": []}') if request.path == "/opendata/dids" else None
    site.run("--select", "scope", "--publish")
    assert site.column(site.home, "dids_opendata", "state") == {"public": "P", "c": "P"}
    assert "draft" not in site.home.names(site.scope)


def test_a_name_that_the_source_allows_no_more_is_read_and_spoils_no_other(site: RemoteSite) -> None:
    for name in ("d", "old+name", "old name"):
        site.dataset(name, 1)
    assert site.results("--metadata", "all", code=4) == {"d": "created", "old+name": "created", "old name": "refused"}


def test_refused_names_do_not_hang_an_import_that_sends_one_request_at_a_time() -> None:
    erased, forbidden = Did("atlas", "erased"), Did("atlas", "forbidden")
    calls = Mock(is_gone=lambda did: did == erased)
    calls.rows.side_effect = SourceRefusal("it answers 403", 403, "AccessDenied", "")
    asking = ThreadPoolExecutor(1)
    view = SourceView(calls, asking, SourceChoice(ignores_states=True), {}, 0, {})
    with ThreadPoolExecutor(1) as planning:
        try:
            planning.submit(view.describe, {erased, forbidden}).result(timeout=10)
        finally:
            asking.shutdown(cancel_futures=True)  # this ends a deadlock
    assert (view.denied, view.failed) == ({erased}, {forbidden: "it answers 403"})


def test_a_dataset_that_changes_while_it_is_read_is_read_again(site: RemoteSite) -> None:
    def swap_a_file(request: Request, _: Response) -> Optional[Response]:
        if request.path == "/dids/bulkfiles":
            site.server.fault = None
            site.source.set_open(site.scope, "d", True)
            site.source.detach(site.scope, "d", [(site.scope, "d.f0")])
            site.source.attach(site.scope, "d", [(site.scope, "new1"), (site.scope, "new2")])
            site.close("d", None)
        return None

    site.dataset("d", 2)
    site.add_replicas(["new1", "new2"])
    site.server.fault = swap_a_file
    site.run()
    assert site.home.names(site.scope) == {"d", "d.f1", "new1", "new2"}


def test_what_the_source_has_taken_back_goes(site: RemoteSite) -> None:
    for name in ("erased", "unlisted", "thinned", "suspended"):
        site.dataset(name)
    site.dataset("detached", 1, None)
    site.container("c", "thinned", "detached")
    site.run()
    site.at_peer()
    site.source.detach(site.scope, "c", [(site.scope, "detached")])
    site.source.edit("DELETE FROM dids_opendata WHERE name IN ('erased', 'unlisted')")
    site.source.delete_did(site.scope, "erased")
    lose_replicas(site, "thinned.f0")
    site.set_state("suspended", "SUSPENDED")

    found = site.run(code=4)
    assert found["needs_consent"] == {"collections": 3, "files": 5, "replicas": 6}
    assert len(site.at_peer()) == 15
    assert len(site.column(site.peer, "replicas", "path")) == 9
    assert site.column(site.peer, "dids_opendata", "state")["suspended"] == "S"
    assert problems(site) == ["source-waits"]

    assert cli.run("import", "source", "approve", site.scope, "--yes").returncode == 0
    site.set_state("suspended", "PUBLIC")
    assert site.run(code=4)["removed"] == 3
    assert {name.partition(".")[0] for name in site.at_peer()} == {"thinned", "suspended", "c"}
    assert set(site.column(site.peer, "replicas", "path")) == {"thinned.f1", "suspended.f0", "suspended.f1"}
    assert site.column(site.peer, "dids_opendata", "state")["suspended"] == "P"
    assert problems(site) == []


def test_small_removals_add_up_and_consent_covers_only_what_waited(site: RemoteSite) -> None:
    site.dataset("d", 10)
    site.run()
    lose_replicas(site, "d.f0")
    assert site.results(code=4) == {"d": "changed"}
    lose_replicas(site, "d.f1")
    assert site.results(code=4) == {"d": "waiting"}
    cli.run("import", "source", "approve", site.scope, "--yes")
    lose_replicas(site, "d.f2")
    assert site.results(code=4) == {"d": "waiting"}
    assert len(site.column(site.home, "replicas", "path")) == 9


@pytest.mark.long
def test_other_options_remove_nothing_unasked(site: RemoteSite) -> None:
    site.dataset("public", 1)
    site.dataset("plain", 1, None)
    site.run("--select", "scope", "--publish")
    assert site.results(*FREELY, code=4) == {"plain": "waiting"}


def test_a_stopped_import_goes_on_with_the_rest(site: RemoteSite, monkeypatch: pytest.MonkeyPatch) -> None:
    write = Importer.write

    def write_one(self: Importer, items: list[object], **more: object) -> object:
        if self.known():
            raise KeyboardInterrupt
        return write(self, items, **more)  # type: ignore[arg-type]

    for name in "abc":
        site.dataset(name, 1)
    with monkeypatch.context() as patch:
        patch.setattr(reading, "BATCH_DIDS", 1)
        patch.setattr(Importer, "write", write_one)
        assert cli.run(*site.arguments()).returncode == 130
    assert problems(site) == ["source-stale"]
    found = site.run()
    assert (found["read_before"], found["created"], problems(site)) == (1, 2, [])
