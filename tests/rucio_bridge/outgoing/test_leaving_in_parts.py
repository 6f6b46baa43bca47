"""Tests that what Rucio erases or detaches leaves in parts, and that readers lose it at once
(R7.10, ADR 38)."""

from __future__ import annotations

from unittest.mock import patch

import pytest
from rucio.db.sqla.constants import DIDType, OpenDataDIDState

from nsync.core.namespace.keys import Attribute, Did
from nsync.core.namespace.ops import Assert
from nsync.rucio_access.tables.visibility import Audience
from nsync.rucio_bridge.capture import audit
from nsync.rucio_bridge.completeness import losses
from nsync.rucio_bridge.diagnosis.drift.compare import Comparison
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.rucio_bridge.outgoing.sharing import Sharing
from nsync.rucio_bridge.status import withdrawal_parts
from nsync.signing import verify
from nsync.store.catalogue import withdrawals
from tests.support.bridge.curating import causes, set_meta, settle_and_compare, signed
from tests.support.bridge.foreign_links import WRITE, grant
from tests.support.bridge.kept_copies import deleted, kept, mirror
from tests.support.bridge.taking_back import audited, change, publish, withdraw
from tests.support.databases.instances import EXPRESSION, common_rows, settle
from tests.support.fixed_keys import KEYS
from tests.support.histories import reports
from tests.support.histories.members import template_for
from tests.support.histories.search import Search
from tests.support.histories.verdicts import require_none
from tests.support.histories.worlds import WORLDS
from tests.support.plugins.repetitions import sampled, times
from tests.support.scenarios import bulk_histories as bulk

LONG = pytest.mark.long
SCOPE = "atlas.private"
RECORD, OUTER, INNER, DATA, OTHER = (Did(SCOPE, name) for name in ("record", "outer", "inner", "data", "other"))
FILES = [Did(SCOPE, f"f{number}") for number in range(6)]
NAMES = {file.name for file in FILES}
LINKS_MAX = 2
DOI = "10.5072/ATLAS.1"


def collect(at, did, children, did_type=DIDType.DATASET):
    at.add_did(*did.names, did_type)
    at.attach(*did.names, [child.names for child in children])


def flat(at):
    publish(at, RECORD, FILES)


def protected(at):
    """The erasure ends the rule, so all replicas get tombstones and are captured too."""
    flat(at)
    at.add_rule(*RECORD.names)


def nested(at):
    collect(at, DATA, FILES)
    collect(at, INNER, [DATA], DIDType.CONTAINER)
    publish(at, RECORD, [INNER], DIDType.CONTAINER)


def small_records(at):
    for number in range(3):
        publish(at, Did(SCOPE, f"r{number}"), FILES[2 * number : 2 * number + 2])


def begin(instances, shape):
    """Returns atlas, which has published the files in this shape, and cms."""
    pair = atlas, _ = instances[:2]
    atlas.add_files(SCOPE, sorted(NAMES))
    shape(atlas)
    settle_and_compare(pair)
    atlas.bridge.publisher.links_max = LINKS_MAX
    return pair


def erase(*dids):
    return lambda at: [at.delete_did(*did.names) for did in dids]


def detach_inner(at):
    change(at, RECORD, detach=[INNER])


def erase_unheard(at):
    """Erases the record where no trigger reports its links."""
    at.edit("DELETE FROM contents WHERE name = 'record'", unheard=True)
    at.delete_did(*RECORD.names)


def first_changeset(atlas, cms):
    with atlas.bridge.database.writing_rucio() as tx:
        atlas.bridge.publisher.publish(tx, atlas.now_ms)
    settle_peer(atlas, cms)


def replace_node(at):
    """Starts a new node, as after a kill."""
    at.bridge = Bridge(at.engine, at.bridge.charter, at.bridge.me, KEYS[at.name].sign, verify, EXPRESSION)
    at.bridge.publisher.links_max = LINKS_MAX


def settle_peer(atlas, cms):
    cms.fetch(atlas)
    cms.work()


def waiting(at):
    with at.bridge.database.reading() as tx:
        return audit.pending(tx.connection)


def offered(at):
    with at.bridge.database.reading() as tx:
        found = tx.visibility(Audience.READER).above(SCOPE, sorted(NAMES))
        return {did.name for did, located in found.items() if located.state == "PUBLIC"}


def states(at):
    return dict(at.query("SELECT name, state FROM dids_opendata"))


def own_rows(at):
    return [set(at.query(query)) for query in ("SELECT name FROM dids", "SELECT name, child_name FROM contents")]


def differences(at):
    with at.bridge.database.reading() as tx:
        return list(Comparison(tx).differences())


@pytest.mark.parametrize(
    ("shape", "act", "left"),
    [
        pytest.param(protected, erase(RECORD), set(), id="erased record"),
        pytest.param(nested, erase(DATA), {"record", "inner"}, id="expired dataset"),
        pytest.param(nested, detach_inner, {"record"}, id="detached container"),
        pytest.param(nested, erase(RECORD), set(), id="erased container", marks=LONG),
        pytest.param(nested, erase(DATA, DATA), {"record", "inner"}, id="both rounds", marks=LONG),
        pytest.param(flat, erase_unheard, set(), id="links not captured", marks=LONG),
        pytest.param(small_records, erase(*(Did(SCOPE, f"r{n}") for n in range(3))), set(), id="many", marks=LONG),
    ],
)
def test_readers_lose_all_at_once_and_no_changeset_takes_more_than_a_part(either_pair, shape, act, left):
    pair = atlas, cms = begin(either_pair, shape)
    assert offered(cms) == NAMES
    act(atlas)
    rows, files = own_rows(atlas), NAMES
    first_changeset(atlas, cms)
    assert cms.names(SCOPE) >= NAMES
    assert waiting(atlas)[0].startswith("erased or detached content leaves")
    while waiting(atlas):
        assert offered(atlas) == offered(cms) == set()
        assert "record" not in left or states(cms) == {"record": "P"}
        assert own_rows(atlas) == rows
        assert differences(atlas) == []
        replace_node(atlas)
        atlas.bridge.work(atlas.now_ms)
        settle_peer(atlas, cms)
        before, files = files, NAMES & cms.names(SCOPE)
        assert len(before - files) <= LINKS_MAX
    log = signed(atlas)
    bulk.request_audit(atlas)
    settle(pair)
    assert signed(atlas) == log
    assert cms.names(SCOPE) == left
    assert own_rows(atlas) == rows
    assert atlas.parked() == cms.parked() == {}
    with cms.bridge.database.reading() as tx:
        assert withdrawals.in_effect(tx.catalogue) == {}


@pytest.mark.parametrize(("shape", "erased"), [(flat, RECORD), (nested, DATA)], ids=["record", "dataset"])
def test_the_first_changeset_compares_none_of_the_erased_links(sqlite_pair, shape, erased):
    atlas, cms = begin(sqlite_pair, shape)
    atlas.delete_did(*erased.names)
    with patch.object(Sharing, "unshared", autospec=True, side_effect=Sharing.unshared) as compare:
        first_changeset(atlas, cms)
    compared = {fact for call in compare.call_args_list for fact in call.args[1]}
    assert erased in compared
    assert not [fact for fact in compared if any(name in str(fact) for name in NAMES)]


def test_a_suspension_passes_an_erasure_which_frees_its_doi_and_is_reported(sqlite_pair):
    pair = atlas, cms = begin(sqlite_pair, flat)
    atlas.set_open_data(*RECORD.names, doi=DOI)
    atlas.publish_dataset(SCOPE, "urgent", files=1)
    settle_and_compare(pair)
    atlas.delete_did(*RECORD.names)
    first_changeset(atlas, cms)
    atlas.set_open_data(SCOPE, "urgent", state=OpenDataDIDState.SUSPENDED)
    atlas.publish_dataset(SCOPE, "successor", files=1, doi=DOI)
    first_changeset(atlas, cms)
    assert states(cms) == {"record": "S", "urgent": "S", "successor": "P"}
    assert cms.query("SELECT name, doi FROM dids_opendata_doi") == [("successor", DOI)]
    assert cms.names(SCOPE) >= NAMES
    assert cms.conflicts() == {}
    settle_and_compare(pair)
    with atlas.bridge.database.reading() as tx:
        assert list(losses.erased(tx.connection, atlas.now_ms)) == [RECORD]


@pytest.mark.parametrize(("shape", "act"), [(flat, erase(RECORD)), (nested, erase(RECORD))], ids=["flat", "nested"])
def test_no_did_is_reported_as_in_effect_while_it_waits_for_its_part(sqlite_pair, shape, act):
    atlas, cms = begin(sqlite_pair, shape)
    atlas.publish_dataset(*OTHER.names, files=1)
    settle_and_compare([atlas, cms])
    act(atlas)
    first_changeset(atlas, cms)
    said = set()
    while waiting(atlas):
        for did, report in reports.statuses(atlas, cms, [RECORD, DATA, FILES[-1], OTHER]).items():
            is_in_effect = report.progress.instances["cms"].effect == "in effect"
            assert is_in_effect == (did == OTHER) or did.name not in cms.names(SCOPE), did
            said.update(wait.reason for wait in report.waits)
        atlas.bridge.work(atlas.now_ms)
        settle_peer(atlas, cms)
    assert said == {
        "erased or detached content leaves, part by part",
        "a collection leaves after its content, part by part",
    }


def test_a_change_by_a_grantee_gives_an_erased_record_no_row_again(sqlite_pair):
    pair = atlas, cms = begin(sqlite_pair, flat)
    grant(atlas, "cms", SCOPE, WRITE)
    atlas.delete_did(*RECORD.names)
    rows = own_rows(atlas)
    first_changeset(atlas, cms)
    cms.publish(Assert(Attribute(RECORD, "campaign"), "mc"))
    atlas.fetch(cms)
    settle(pair)
    assert (own_rows(atlas), states(atlas), atlas.parked()) == (rows, {}, {})
    assert cms.names(SCOPE) == set()


@pytest.mark.parametrize("is_later", [False, True], ids=["in the same drain", "between parts"])
def test_the_withdrawal_of_an_erased_record_is_finished_only_with_its_last_part(sqlite_pair, is_later):
    atlas, cms = begin(sqlite_pair, flat)
    atlas.delete_did(*RECORD.names)
    if is_later:
        first_changeset(atlas, cms)
    finished, go_on = [], atlas.bridge.publisher.continue_withdrawal

    def noting(tx, *arguments):
        finished.append(withdrawals.of(tx.catalogue, [RECORD])[RECORD].is_finished)
        return go_on(tx, *arguments)

    with patch.object(atlas.bridge.publisher, "continue_withdrawal", noting):
        withdraw(atlas, RECORD)
    assert set(finished) == {False}
    settle_peer(atlas, cms)
    with cms.bridge.database.reading() as tx:
        assert withdrawals.of(tx.catalogue, [RECORD])[RECORD].is_finished
    assert cms.names(SCOPE) == set()


def in_a_container(at):
    flat(at)
    publish(at, OUTER, [RECORD], DIDType.CONTAINER)


@pytest.mark.parametrize(
    ("shape", "act", "staying"),
    [
        pytest.param(flat, lambda at: change(at, RECORD, detach=FILES[1:]), {"f0"}, id="detached files"),
        pytest.param(in_a_container, erase(RECORD), set(), id="first round of the undertaker"),
    ],
)
def test_a_record_whose_row_stays_is_not_suspended_and_loses_its_files_at_once(sqlite_pair, shape, act, staying):
    atlas, cms = begin(sqlite_pair, shape)
    act(atlas)
    first_changeset(atlas, cms)
    assert set(states(cms).values()) == {"P"}
    assert offered(cms) == NAMES & cms.names(SCOPE) == staying
    assert waiting(atlas) == []


def test_what_other_open_data_hold_stays_public_all_the_time(sqlite_pair):
    def shape(at):
        flat(at)
        publish(at, OTHER, FILES[:2])

    atlas, cms = begin(sqlite_pair, shape)
    atlas.delete_did(*RECORD.names)
    first_changeset(atlas, cms)
    while waiting(atlas):
        assert offered(cms) == {"f0", "f1"}
        atlas.bridge.work(atlas.now_ms)
        settle_peer(atlas, cms)
    assert cms.names(SCOPE) == {"other", "f0", "f1"}


def after_one_part(atlas, cms):
    first_changeset(atlas, cms)
    while cms.names(SCOPE) >= NAMES:
        atlas.bridge.work(atlas.now_ms)
        settle_peer(atlas, cms)
    assert cms.names(SCOPE) & NAMES


def test_a_dataset_that_moves_to_another_record_is_whole_there_with_the_next_changeset(sqlite_pair):
    pair = atlas, cms = begin(sqlite_pair, nested)
    detach_inner(atlas)
    after_one_part(atlas, cms)
    atlas.detach(*DATA.names, [FILES[-1].names])
    publish(atlas, OTHER, [INNER], DIDType.CONTAINER)
    first_changeset(atlas, cms)
    assert offered(cms) == NAMES - {"f5"}
    assert causes(pair, OTHER) == ["", ""]
    assert cms.names(SCOPE) == {"record", "other", "inner", "data", *NAMES} - {"f5"}


@pytest.mark.parametrize("is_published", [True, False], ids=["public", "private"])
def test_a_new_dataset_with_the_name_of_an_erased_record_gets_nothing_of_it(sqlite_pair, is_published):
    pair = atlas, cms = begin(sqlite_pair, flat)
    atlas.delete_did(*RECORD.names)
    after_one_part(atlas, cms)
    atlas.add_files(SCOPE, ["new"])
    (publish if is_published else collect)(atlas, RECORD, [Did(SCOPE, "new")])
    expected = {"record", "new"} if is_published else set()
    first_changeset(atlas, cms)
    assert cms.names(SCOPE) == expected
    audited(pair)
    assert cms.names(SCOPE) == expected
    assert states(cms) == ({"record": "P"} if is_published else {})
    assert atlas.children(*RECORD.names) == {"new"}


def replace_record(at):
    at.delete_did(*RECORD.names)
    for name in ("a", "b"):
        at.add_did(SCOPE, name, DIDType.CONTAINER)
    collect(at, RECORD, [INNER, *(Did(SCOPE, name) for name in ("a", "b"))], DIDType.CONTAINER)


@pytest.mark.parametrize(
    ("act", "is_later"),
    [(erase(RECORD), False), (erase(RECORD), True), (replace_record, False)],
    ids=["in the same drain", "between parts", "below what has left at once"],
)
def test_a_change_of_a_file_that_waits_for_its_part_stays_private(sqlite_pair, act, is_later):
    pair = atlas, cms = begin(sqlite_pair, nested)
    act(atlas)
    if is_later:
        first_changeset(atlas, cms)
    set_meta(atlas, FILES[0], {"campaign": "secret"})
    bulk.set_column(atlas, "datatype", "secret", SCOPE, ["f3", "f4", "f5"])
    settle(pair)
    assert cms.names(SCOPE) == set()
    assert "secret" not in signed(cms)


@pytest.mark.parametrize(
    ("shape", "act"),
    [
        pytest.param(flat, erase(RECORD), id="erased"),
        pytest.param(nested, detach_inner, id="detached"),
        pytest.param(nested, erase(RECORD), id="erased container", marks=LONG),
        pytest.param(nested, erase(DATA, DATA), id="expired", marks=LONG),
    ],
)
def test_a_mirror_keeps_the_same_as_after_one_changeset(prepared_sqlite, tmp_path, shape, act):
    results = []
    for links_max in (1000, LINKS_MAX):
        (tmp_path / str(links_max)).mkdir()
        with prepared_sqlite.copied(tmp_path / str(links_max)) as instances:
            pair = atlas, cms = begin(instances, shape)
            mirror(cms, RECORD)
            settle(pair)
            atlas.bridge.publisher.links_max = links_max
            act(atlas)
            first_changeset(atlas, cms)
            assert bool(waiting(atlas)) == (links_max == LINKS_MAX)
            assert deleted(cms) == set()
            settle(pair)
            assert deleted(cms) == set()
            cms.bridge.retry_parked(cms.now_ms)
            assert set(kept(cms)) == set(map(str, FILES))
            results.append((cms.names(SCOPE), states(cms), set(cms.parked()), set(cms.catalogue())))
    assert results[0] == results[1]


def test_an_erased_dataset_of_a_shared_scope_loses_its_links_in_parts_and_can_be_made_again(sqlite_pair):
    pair = atlas, cms = sqlite_pair
    atlas.publish_dataset("atlas", "d", files=6)
    settle(pair)
    atlas.bridge.publisher.links_max = LINKS_MAX
    atlas.delete_did("atlas", "d")
    first_changeset(atlas, cms)
    assert len(cms.children("atlas", "d")) == 6
    collect(atlas, Did("atlas", "d"), [Did("atlas", "d.f0")])
    first_changeset(atlas, cms)
    assert (cms.children("atlas", "d"), states(cms)) == ({"d.f0"}, {})
    settle(pair)
    assert common_rows(*pair)
    with atlas.bridge.database.reading() as tx:
        assert withdrawal_parts.remaining(tx.connection) == {}


@pytest.mark.parametrize("is_bulk", sampled([True], [False, True]))
@pytest.mark.parametrize("world", sampled(["container"], ["container", "two", "shared-container", "mixed", "archive"]))
def test_random_walks_with_the_smallest_parts_end_as_the_model_says(world, is_bulk, request, monkeypatch):
    start = f"{WORLDS[world].start}, attach d1 f2" if world == "container" else WORLDS[world].start
    monkeypatch.setitem(WORLDS, world, WORLDS[world]._replace(start=start, has_parts=True))
    with Search(world, template_for(WORLDS[world], request), is_bulk) as search:
        require_none(map(search.walk, range(times(3, 14))))
