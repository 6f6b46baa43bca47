"""Tests what a redaction does to the rows of Rucio at the home and at peers (R5.10)."""

from __future__ import annotations

from unittest.mock import Mock, patch

import pytest

from nsync.core.charter.verbs import WRITING_VERBS
from nsync.core.namespace import runs
from nsync.core.namespace.keys import Attachment, Did
from nsync.core.namespace.ops import Retract
from nsync.curation import allowing, did_report, provenance
from nsync.errors import ConfigError
from nsync.federation import redacting
from nsync.importing.writer.items import OpenDataValues
from nsync.rucio_access.tables import private_values
from nsync.rucio_bridge import operations
from nsync.rucio_bridge.diagnosis.drift import Comparison
from nsync.rucio_bridge.outgoing.new_files import FILES_MIN
from nsync.rucio_bridge.withdrawal import redacted_rows
from tests.support.bridge.curating import (
    PUBLIC,
    delete_meta,
    end_pattern,
    keep_private,
    keys_of,
    record_of,
    set_meta,
    set_open_data,
    status,
    withheld_at,
)
from tests.support.bridge.foreign_links import collection, container, grant, make_public
from tests.support.bridge.importing import EOS, ImportSite
from tests.support.bridge.kept_copies import mirror
from tests.support.bridge.redacting import plan, with_order
from tests.support.bridge.restoring import adopt, machines  # noqa: F401 - a fixture
from tests.support.bridge.taking_back import audited, change, publish, taking, withdraw
from tests.support.databases.instances import everything, settle
from tests.support.fixed_keys import charter_document
from tests.support.web.guest_server import ask, guest_token, serving

pytestmark = [pytest.mark.postgres, pytest.mark.parametrize("either_pair", ["postgresql"], indirect=True)]

RECORD = Did("atlas.private", "d")
FILES = [Did(RECORD.scope, f"d.f{number}") for number in range(3)]
ADDRESS = "zq7person"


@pytest.fixture
def pair(either_pair):
    """Provides atlas and cms, with the address in a large document and in a key of each DID."""
    atlas, _ = pair = either_pair
    adopt(pair, charter_document())
    atlas.publish_dataset(*RECORD.names)
    settle(pair)
    set_open_data(atlas, RECORD, meta={"title": f"by {ADDRESS}", "abstract": "y " * 40_000})
    for did in (RECORD, *FILES):
        set_meta(atlas, did, {"contact": ADDRESS})
    settle(pair)
    return pair


def tables_with_address(at):
    return {table for table, rows in everything(at).items() if ADDRESS in repr(rows).lower()}


def correct(atlas):
    set_open_data(atlas, RECORD, meta={"title": "right"})
    for did in (RECORD, *FILES):
        delete_meta(atlas, did, "contact")


def allow(at, did, dialogue):
    with (
        patch.object(allowing.config, "read_public", lambda: at.bridge),
        patch.object(allowing, "get_engine", lambda: at.engine),
    ):
        allowing.allow(str(did), dialogue)


def report(at, did=RECORD):
    with at.bridge.database.reading() as tx:
        return redacting.report_of(tx, did)


def documents_in_log(at, did=RECORD):
    with at.bridge.database.reading() as tx:
        statements = provenance.statement_reports(tx.catalogue, provenance.did_history(tx.catalogue, did, 200))
    return [statement.value for statement in statements if str(statement.about).startswith("opendata_meta ")]


def test_nobody_is_done_while_the_shown_document_repeats_a_redacted_key(pair):
    atlas, _ = pair
    correct(atlas)
    settle(pair)
    assert [len(text) > 80_000 for text in documents_in_log(atlas) if text and ADDRESS in text] == [True]
    adopt(pair, with_order(atlas, RECORD))
    assert list(filter(None, documents_in_log(atlas))) == ['{"title":"right"}']

    def show(**document):
        set_open_data(atlas, RECORD, meta=document)
        settle(pair)
        allow(atlas, RECORD, Mock())
        settle(pair)

    show(title=f"by {ADDRESS}", year=1)
    assert plan(atlas, RECORD).repeated == [f"opendata_meta of {RECORD}"]
    adopt(pair, with_order(atlas, RECORD))  # which takes only the correction
    assert (report(atlas).repeated, report(atlas).instances["atlas"].state) == (["opendata_meta"], "not yet")

    show(title="right")
    adopt(pair, with_order(atlas, RECORD))
    assert report(atlas).instances["atlas"].state == "done"


def test_a_restore_of_a_record_states_no_barred_value(either_pair):
    atlas, cms = pair = either_pair
    top, part = Did("atlas.shared", "top"), Did("atlas.shared", "part")
    adopt(pair, charter_document())
    grant(atlas, "cms", top.scope, WRITING_VERBS)
    settle(pair)
    make_public(cms, container(cms, top, [collection(cms, part, [])]))
    settle(pair)
    set_meta(atlas, part, {"contact": ADDRESS + "y" * 70_000})
    settle(pair)
    cms.publish(Retract(Attachment(top, part)), Retract(part))
    atlas.fetch(cms)
    atlas.work()
    assert part.name not in atlas.names(part.scope)  # so its values can only come from the logs
    adopt(pair, with_order(atlas, top, ["atlas"]))

    with atlas.bridge.database.reading() as tx:
        missing = operations.restorable(tx, top)
    operations.restore_record(atlas.bridge.database, atlas.bridge.publisher, top, missing, atlas.now_ms)
    assert (atlas.children(*top.names), keys_of(atlas, part)) == ({part.name}, {})


def test_a_merge_of_twins_states_no_barred_value(pair):
    atlas, cms = pair
    twin = Did(RECORD.scope, "twin")
    cms.add_did(*twin.names)
    cms.work()
    atlas.publish_dataset(*twin.names, files=1)
    set_open_data(atlas, twin, meta={"title": ADDRESS, "abstract": "y " * 40_000})
    grant(atlas, "cms", twin.scope, WRITING_VERBS)
    settle(pair)
    set_open_data(atlas, twin, meta={"title": "right"})
    atlas.work()  # cms learns of the order before the correction
    adopt(pair, with_order(atlas, twin, ["atlas"]))

    with cms.bridge.database.reading() as tx:
        merge = operations.plan_merge(tx, twin)
    cms.bridge.merge_twin(merge, cms.now_ms)
    settle(pair)
    assert sum(ADDRESS in text for text in documents_in_log(atlas, twin) if text) == 1
    assert record_of(cms, twin)["meta"] == {"title": "right"}


def test_a_release_passes_no_other_value_and_a_correction_that_is_shown_again_is_not_old(pair):
    atlas, cms = pair
    for contact in ("second", "desk"):
        set_meta(atlas, RECORD, {"contact": contact})
        settle(pair)
    adopt(pair, with_order(atlas, RECORD))
    set_meta(atlas, RECORD, {"contact": "second"})
    settle(pair)
    with atlas.bridge.database.writing_rucio() as tx:
        operations.allow_withheld(tx, RECORD)
    set_meta(atlas, RECORD, {"contact": ADDRESS})
    settle(pair)
    assert (keys_of(cms, RECORD), report(atlas).withheld) == ({}, ["json.contact"])

    set_meta(atlas, RECORD, {"contact": "desk"})
    settle(pair)
    found = report(atlas)
    assert (found.remaining, found.in_rows, found.instances["atlas"].state) == ([], [], "done")


def test_a_grantee_is_told_of_its_withheld_value_in_a_redacted_field(pair):
    atlas, cms = pair
    file = FILES[0]
    grant(atlas, "cms", RECORD.scope, ["meta"])
    settle(pair)
    set_meta(cms, file, {"contact": "jane@example.org"})
    cms.work()
    set_meta(atlas, file, {"contact": "desk"})
    settle(pair)
    adopt(pair, with_order(atlas, RECORD))
    assert (report(cms, file).withheld, report(cms, file).instances["cms"].state) == (["json.contact"], "not yet")
    assert "redacted-row" in [problem.code for problem in status(cms, pair).problems]
    with cms.bridge.database.reading() as tx:
        verdict = did_report._status(tx, file, provenance.did_history(tx.catalogue, file, 200)).verdict
    assert "give it the shared value" in verdict.fix

    set_meta(cms, file, {"contact": "desk"})
    settle(pair)
    assert (report(cms, file).withheld, report(cms, file).instances["cms"].state) == ([], "done")


def test_an_import_refuses_a_record_with_a_redacted_value(pair):
    atlas, cms = pair
    site = ImportSite(atlas, cms, RECORD.scope)
    site.importer().storage([EOS])

    def imported(**document):
        return site.write(site.dataset("i", "i.f0", opendata=OpenDataValues("PUBLIC", document), is_checked=True))

    for title in (ADDRESS, "right"):
        imported(title=title)
        settle(pair)
    adopt(pair, with_order(atlas, site.did("i")))
    assert "doubt" in imported(title=ADDRESS, year=1)[0]
    assert record_of(atlas, site.did("i"))["meta"] == {"title": "right"}
    assert imported(title="right", year=1) == ["changed"]


def test_a_restored_home_does_not_publish_again_what_its_backup_had_signed(pair, machines, caplog):  # noqa: F811
    atlas, cms = pair
    backup = machines.back_up(atlas)
    correct(atlas)
    with pytest.raises(ConfigError, match="not published yet"):
        plan(atlas, RECORD)
    settle(pair)
    adopt(pair, approved := with_order(atlas, RECORD))
    assert tables_with_address(atlas) == tables_with_address(cms) == set()

    restored = machines.start(backup, atlas)
    assert {"nsync_op", "did_meta", "dids_opendata_meta"} <= tables_with_address(restored)
    adopt([restored], approved)
    assert tables_with_address(restored) == set()
    assert f"redacted values become {{}} in {RECORD}" in caplog.text
    settle([restored, cms])
    for at in (restored, cms):
        assert tables_with_address(at) == set()
        assert (record_of(at, RECORD)["meta"], keys_of(at, FILES[0])) == ({"title": "right"}, {})


def test_a_correction_that_is_withheld_is_not_passed_over(pair):
    atlas, _ = pair
    set_meta(atlas, RECORD, {"contact": "y" * (2 << 20)})
    set_open_data(atlas, RECORD, meta={"title": "right"})
    settle(pair)
    for keys in ([], ["contact"]):
        with pytest.raises(ConfigError, match="not published yet"):
            plan(atlas, RECORD, keys)
    assert [old.field for old in plan(atlas, RECORD, ["opendata_meta"]).fields] == ["opendata_meta"]


def test_a_member_that_has_parked_the_record_loses_the_value_too(pair):
    atlas, cms = pair
    cms.bridge.hide(RECORD, cms.now_ms)
    assert RECORD in cms.parked()
    correct(atlas)
    atlas.work()
    adopt(pair, with_order(atlas, RECORD))
    assert tables_with_address(cms) == set()
    cms.bridge.unhide(RECORD)
    settle(pair)
    cms.bridge.retry_parked(cms.now_ms)
    assert record_of(cms, RECORD)["meta"] == {"title": "right"}


def test_a_member_that_was_away_does_not_take_a_private_key_for_its_own(pair):
    atlas, cms = pair
    keep_private(cms, "title")
    cms.work()
    set_open_data(atlas, RECORD, meta={"abstract": "right"})
    atlas.work()
    adopt(pair, with_order(atlas, RECORD))
    settle(pair)
    assert record_of(cms, RECORD)["meta"] == {"abstract": "right"}


def test_the_rows_of_a_withdrawn_record_stay_and_an_undo_waits_for_their_correction(pair):
    atlas, cms = pair
    withdraw(atlas, RECORD)
    settle(pair)
    assert len(plan(atlas, RECORD).in_rows) == 2 + len(FILES)
    for voters in (["atlas"], ["atlas", "cms"]):
        adopt(pair, with_order(atlas, RECORD, voters))
        with pytest.raises(ConfigError, match=r"would publish redacted values again.*d\.f2.*opendata_meta") as refusal:
            withdraw(atlas, RECORD, undo=True)
        assert ("'nsync did redact --cancel'" in str(refusal.value)) == (voters == ["atlas"])
    assert tables_with_address(atlas) == {"did_meta", "dids_opendata_meta"}
    assert tables_with_address(cms) == set()
    assert (plan(atlas, RECORD).order, len(plan(atlas, RECORD).in_rows)) == (None, 2 + len(FILES))

    correct(atlas)
    assert withdraw(atlas, RECORD, undo=True).shared
    assert not report(atlas).is_erased
    settle(pair)
    assert tables_with_address(atlas) == tables_with_address(cms) == set()
    assert record_of(cms, RECORD)["meta"] == {"title": "right"}


@pytest.mark.long
def test_a_redacted_value_that_is_set_again_is_withheld_and_takes_the_published_one_back(pair):
    atlas, cms = pair
    document = record_of(atlas, RECORD)["meta"]
    correct(atlas)
    settle(pair)
    adopt(pair, with_order(atlas, RECORD))
    set_open_data(atlas, RECORD, meta=document)
    settle(pair)
    assert (tables_with_address(cms), record_of(cms, RECORD)["meta"]) == (set(), {})
    assert [(row.field, row.code) for row in withheld_at(atlas)] == [("opendata_meta", "redacted")]


def test_nobody_gets_a_redacted_key_that_returns_in_another_document(pair):
    atlas, cms = pair
    document = record_of(atlas, RECORD)["meta"]
    set_open_data(atlas, RECORD, meta={**document, "title": "right"})
    delete_meta(atlas, RECORD, "contact")
    settle(pair)
    adopt(pair, with_order(atlas, RECORD))
    set_open_data(atlas, RECORD, meta={**document, "year": 2027})
    set_meta(atlas, RECORD, {"contact": ADDRESS})

    scope, token = RECORD.scope, guest_token("cms", "atlas")
    of_guests = [f"/dids/{scope}/d/meta?plugin=JSON", f"/nsync/did?scope={scope}&name=d&part=meta"]
    of_readers = [f"/opendata/public/dids/{scope}/d?meta=1", f"/nsync/public/record?scope={scope}&name=d"]
    with serving(atlas) as server:  # the node has not seen the rows yet
        for answer in [*map(server.get, of_readers), *(ask(server, token, "GET", path) for path in of_guests)]:
            assert (answer.status_code, ADDRESS in answer.text) == (200, False), answer.request.path
        assert server.get(of_readers[0]).json["meta"] == {"abstract": document["abstract"]}
        found = ask(server, token, "GET", f"/dids/{scope}/dids/search?type=all&contact=zq7*").text.split()
        assert found == [f'"{file.name}"' for file in FILES]
    settle(pair)
    assert (record_of(cms, RECORD)["meta"], keys_of(cms, RECORD)) == ({}, {})
    with atlas.bridge.database.reading() as tx:
        assert redacting.report_of(tx, RECORD).in_rows == ["json.contact", "opendata_meta"]

    set_open_data(atlas, RECORD, meta={**document, "title": "better"})
    settle(pair)
    assert record_of(cms, RECORD)["meta"]["title"] == "better"


@pytest.mark.long
def test_no_run_has_a_barred_value(either_pair):
    atlas, cms = pair = either_pair
    adopt(pair, charter_document())
    files = [Did(RECORD.scope, f"d.f{number}") for number in range(max(FILES_MIN, runs.STATEMENTS_MIN) + 1)]
    atlas.publish_dataset(*RECORD.names, files=len(files))
    settle(pair)
    for file in files:
        set_meta(atlas, file, {"contact": ADDRESS})
    settle(pair)
    atlas.edit("UPDATE did_meta SET meta = '{}'")
    settle(pair)
    adopt(pair, with_order(atlas, RECORD, ["atlas"]))
    atlas.edit("UPDATE did_meta SET meta = :meta", meta=f'{{"contact": "{ADDRESS}"}}')
    settle(pair)
    assert (keys_of(cms, files[0]), len(withheld_at(atlas))) == ({}, len(files))


def test_a_restored_home_does_not_publish_what_a_redaction_has_left_in_its_rows(pair, machines):  # noqa: F811
    atlas, cms = pair
    backup = machines.back_up(atlas)
    withdraw(atlas, RECORD)
    settle(pair)
    adopt(pair, approved := with_order(atlas, RECORD))
    pair = [restored := machines.start(backup, atlas), cms]
    adopt([restored], approved)
    settle(pair)
    assert keys_of(restored, FILES[0]) == {"contact": {}}

    withdraw(restored, RECORD, undo=True)
    set_open_data(restored, RECORD, state=PUBLIC)
    settle(pair)
    assert cms.children(*RECORD.names) == {file.name for file in FILES}
    assert cms.query("SELECT 1 FROM did_meta WHERE meta <> '{}'") == []
    assert [row.code for row in withheld_at(restored)] == ["redacted"] * (2 + len(FILES))


def test_a_detached_file_returns_without_its_redacted_value_until_that_is_allowed(pair):
    atlas, cms = pair
    change(atlas, RECORD, detach=FILES[:2])
    settle(pair)
    adopt(pair, with_order(atlas, RECORD))
    set_meta(atlas, FILES[1], {"contact": "desk"})
    publish(atlas, Did(RECORD.scope, "v2"), FILES[:2])
    settle(pair)
    audited(pair)
    assert [keys_of(cms, file) for file in FILES[:2]] == [{}, {"contact": "desk"}]
    assert [(row.fact, row.field, row.code) for row in withheld_at(atlas)] == [(FILES[0], "json.contact", "redacted")]

    refusing = Mock(confirm=Mock(side_effect=ConfigError("no")))
    with pytest.raises(ConfigError, match="no"):
        allow(atlas, FILES[0], refusing)
    assert ADDRESS in str(refusing.note.call_args_list)
    settle(pair)
    assert keys_of(cms, FILES[0]) == {}

    allow(atlas, FILES[0], Mock())
    settle(pair)
    assert (keys_of(cms, FILES[0]), withheld_at(atlas)) == ({"contact": ADDRESS}, [])


def test_a_key_that_became_private_is_named_and_does_not_return_with_its_release(pair):
    atlas, cms = pair
    keep_private(atlas, "contact", "title")
    settle(pair)
    assert len(plan(atlas, RECORD).in_rows) == 2 + len(FILES)
    adopt(pair, with_order(atlas, RECORD))
    with atlas.bridge.database.reading() as tx:
        assert len(list(redacted_rows.with_values(tx, [RECORD], set()))) == 2
        assert list(Comparison(tx).differences_of([RECORD, *FILES])) == []

    keep_private(atlas)
    for pattern in ("contact", "title"):
        end_pattern(atlas, pattern)
    settle(pair)
    assert tables_with_address(cms) == set()
    assert len(withheld_at(atlas)) == 2 + len(FILES)


def test_an_undo_waits_for_the_content_that_was_detached_meanwhile(pair):
    atlas, cms = pair
    atlas.bridge.share([RECORD.scope])
    settle(pair)
    taking(atlas, RECORD).withdraw("", with_content=True)
    settle(pair)
    adopt(pair, with_order(atlas, RECORD))
    set_open_data(atlas, RECORD, meta={"title": "right"})
    for did in (RECORD, *FILES[1:]):
        delete_meta(atlas, did, "contact")
    change(atlas, RECORD, detach=FILES[:1])
    with pytest.raises(ConfigError, match=r"would publish redacted values again.*d\.f0"):
        withdraw(atlas, RECORD, undo=True)

    with atlas.bridge.database.writing_rucio() as tx:  # a private value need not be corrected
        private_values.store(tx.connection, ["contact"], False)
    assert withdraw(atlas, RECORD, undo=True).shared
    settle(pair)
    assert tables_with_address(cms) == set()


def test_the_withdrawal_that_is_advised_for_an_erased_record_clears_the_holders_rows(pair):
    atlas, cms = pair
    mirror(cms, RECORD)
    settle(pair)
    atlas.delete_did(*RECORD.names)
    settle(pair)
    assert plan(atlas, RECORD).erased == [str(RECORD)]
    adopt(pair, with_order(atlas, RECORD))
    assert tables_with_address(cms) == {"dids_opendata_meta"}
    withdraw(atlas, RECORD)
    cms.fetch(atlas)
    cms.work()  # and no retry: atlas is now told that the withdrawal is in effect
    assert tables_with_address(cms) == set()
    assert plan(atlas, RECORD).erased == []
