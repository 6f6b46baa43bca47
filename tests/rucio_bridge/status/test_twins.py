"""Tests that a site's private part stays private and whole, whatever names others use (R7.27)."""

import json
import re
import shutil
from pathlib import Path

import pytest
from rucio.core.did import attach_dids

from nsync.core.namespace.keys import Attachment, Did
from nsync.core.namespace.ops import Retract
from nsync.curation import withdrawn_data
from nsync.errors import ConfigError
from nsync.instance.dialogue import Dialogue
from nsync.rucio_bridge import operations
from nsync.rucio_bridge.diagnosis.drift import Comparison
from nsync.rucio_bridge.outgoing.new_files import FILES_MIN
from tests.support import released
from tests.support.bridge import foreign_links
from tests.support.bridge.curating import key, keys_of, set_meta, signed, status, verdict, withheld_at
from tests.support.bridge.storage import restart
from tests.support.bridge.taking_back import taking
from tests.support.cli_process import run
from tests.support.databases.instances import ROOT, engine_of, everything, settle
from tests.support.databases.polled import ask_for_audit
from tests.support.fixed_keys import KEYS, URLS, learn_documents
from tests.support.histories.acts import SCOPE, SECOND
from tests.support.histories.members import members, template_for
from tests.support.histories.old_node import old_node
from tests.support.histories.twins import PrivatePart, mark
from tests.support.histories.with_twins import plant, twin_world, walk
from tests.support.histories.worlds import World
from tests.support.plugins.repetitions import seeds, times

D1, D2, F1, F2 = (Did(SCOPE, name) for name in ("d1", "d2", "f1", "f2"))
OF_CMS = "cms: create d1 + cms: create f1 + cms: attach d1 f1 + cms: set d1 + cms: close d1 + cms: publish d1"
FORGET_THE_UPGRADE = "DELETE FROM nsync_kept WHERE name IN ('twins since', 'repairs done')"
OF_ATLAS = OF_CMS.replace("cms: ", "")


@pytest.fixture
def world(prepared_sqlite, tmp_path):
    with twin_world(prepared_sqlite, tmp_path) as made:
        yield made


def campaign(at, did):
    return at.query("SELECT campaign FROM dids WHERE name = :name", name=did.name)[0][0]


def merge(at, did):
    with at.bridge.database.reading() as tx:
        plan = operations.plan_merge(tx, did)
    at.bridge.merge_twin(plan, at.now_ms)
    return plan


class Told(Dialogue):
    def __init__(self):
        self.text = ""

    def warn(self, text):
        self.text += f"{text}\n"

    note = warn


def differences(at):
    with at.bridge.database.reading() as tx:
        return {one.fact for one in Comparison(tx).differences()}


def run_nodes(instances):
    settle(instances)
    for at in instances:
        at.bridge.retry_parked(at.now_ms)
    settle(instances)


@pytest.mark.parametrize("seed", seeds(1, 200))
def test_random_histories_leave_twins_private_and_whole(world, seed):
    walk(world, seed, times(4, 12))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2000, 2020))
def test_so_they_do_in_a_database_of_release_0_8(world, seed):
    walk(world, seed, 6, released.RELEASE_0_8)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1000, 1020))
def test_random_histories_leave_documents_and_json_private(prepared_postgresql, tmp_path, seed):
    with twin_world(prepared_postgresql, tmp_path) as world:
        walk(world, seed, 12)


def test_only_the_did_of_a_twin_is_parked_until_the_twin_is_erased(prepared_sqlite, tmp_path):
    with twin_world(prepared_sqlite, tmp_path) as world:
        atlas, cms, _ = instances = list(world.instances.values())
        world.play(f"draft-twin d1 + grant + {OF_CMS} + cms: create d2")
        assert atlas.parked().keys() == {D1, Attachment(D1, F1)}
        assert {"d2", "f1"} <= atlas.names(SCOPE)
        told = " ".join(problem.text for problem in status(atlas, instances).problems)
        assert f"'rucio did remove {D1}'" in told
        assert f"'nsync conflict accept {D1} --merge'" in told
        told_cms = " ".join(note.text for note in status(cms, instances).notes)
        assert str(D1) in told_cms
        assert "private" not in told_cms

        before = everything(atlas)
        atlas.bridge.retry_parked(atlas.now_ms)
        assert everything(atlas) == before

        world.play("give-up d1")
        assert atlas.parked() == {}
        assert foreign_links.public_files(atlas, D1) == {F1}


def test_the_home_withdraws_the_shared_did_and_leaves_the_twin(prepared_sqlite, tmp_path):
    with twin_world(prepared_sqlite, tmp_path) as world:
        atlas, _, belle2 = world.instances.values()
        world.play(f"twin d1 + grant + {OF_CMS}, delete-files d1 + withdraw-all d1")
        assert belle2.names(SCOPE).isdisjoint({"d1", "f1"})
        assert atlas.parked() == {}
        with pytest.raises(ConfigError, match="private DID"):
            taking(atlas, D1).confirm_deletion()
        world.play("undo d1 + audit")
        assert "d1" not in belle2.names(SCOPE)


def test_a_twin_stays_private_under_a_later_grant_and_after_the_shared_did(world):
    cms = world.instances["cms"]
    world.play(f"cms: twin d1 + {OF_ATLAS} + belle2: twin f1, cms: audit + grant + belle2: twin d2")
    world.play("erase d1, cms: audit")
    assert cms.parked() == {}


def test_files_that_come_in_a_sheet_are_not_attached_to_a_twin(world):
    world.play(f"belle2: twin d1 + create f2 + {OF_ATLAS.replace('set d1', 'attach d1 f2')}")
    assert {"f1", "f2"} <= world.instances["belle2"].names(SCOPE)


@pytest.mark.parametrize("is_parked_by_0_7", [False, True])
def test_handing_a_private_scope_over_merges_no_row(sqlite_pair, is_parked_by_0_7):
    atlas, cms = sqlite_pair
    for at in (atlas, cms):
        at.add_scope(SCOPE)
    private = PrivatePart(cms.engine)
    private.watch(plant(cms, D1))
    atlas.publish_dataset(*D1.names)
    settle([atlas, cms])
    if is_parked_by_0_7:
        cms.edit("UPDATE nsync_parked SET had_row = TRUE WHERE name = 'd1'", FORGET_THE_UPGRADE)
        restart(cms)
    cms.edit("UPDATE scopes SET account = 'nsync-atlas' WHERE scope = :scope", scope=SCOPE)
    run_nodes([atlas, cms])
    assert "d1.f0" in cms.names(SCOPE)
    private.require_unchanged()


def test_a_private_row_in_the_place_of_an_erased_foreign_one_is_a_twin(world):
    belle2 = world.instances["belle2"]
    world.play(f"{OF_ATLAS}, belle2: twin d1, suspend d1 + unset d1 + belle2: repair")
    assert belle2.parked().keys() == {D1, Attachment(D1, F1)}
    world.play("belle2: give-up d1")
    assert belle2.children(*D1.names) == {"f1"}


def test_a_shared_file_arrives_once_the_reaper_has_taken_its_twin(world):
    world.play(f"belle2: twin f1 + {OF_ATLAS}, belle2: give-up f1")
    assert world.instances["belle2"].query("SELECT bytes FROM dids WHERE name = 'f1'") == [(1,)]


def test_an_equal_file_is_one_file_and_keeps_its_own_until_the_home_publishes_it(prepared_sqlite, tmp_path):
    with twin_world(prepared_sqlite, tmp_path) as world:
        atlas, _, belle2 = instances = list(world.instances.values())
        world.play(f"same-twin f1 + grant + {OF_CMS} + cms: set f1, audit")
        assert atlas.children(*D1.names) == {"f1"}
        assert len(atlas.query("SELECT 1 FROM replicas WHERE name = 'f1'")) == 2

        foreign_links.make_public(atlas, foreign_links.collection(atlas, D2, [F1]))
        run_nodes(instances)
        assert atlas.parked() == {}
        assert foreign_links.public_files(atlas, D2) == foreign_links.public_files(belle2, D2) == {F1}
        assert len(belle2.addresses(*F1.names)) == 2
        assert mark("above") not in signed(atlas)


@pytest.mark.parametrize("withdrawn", ["d1", "f1"])
def test_an_undo_does_not_publish_an_equal_private_file(world, withdrawn):
    world.play(f"same-twin f1 + grant + {OF_CMS}, withdraw {withdrawn} + undo {withdrawn} + audit")
    assert world.instances["belle2"].children(*D1.names) == set()


@pytest.mark.parametrize("checksums", [{"adler32": "0000004d"}, {"md5": "0" * 32}], ids=["another", "none in common"])
def test_a_file_without_an_equal_checksum_is_withheld_from_the_homes_record(world, checksums):
    atlas, _, belle2 = instances = list(world.instances.values())
    plant(atlas, F1, is_same=True)
    atlas.edit(
        "UPDATE dids SET adler32 = :adler32, md5 = :md5 WHERE name = 'f1'",
        **{"adler32": None, "md5": None, **checksums},
    )
    world.play("grant + cms: create f1")
    world.play("create d2 + create f2 + attach d2 f2 + attach d2 f1 + close d2 + publish d2")
    assert belle2.children(*D2.names) == {"f2"}
    assert [(row.fact, row.code) for row in withheld_at(atlas)] == [(Attachment(D2, F1), "twin")]
    assert f"'rucio replica remove {F1} --rse RSE'" in " ".join(one.text for one in status(atlas, instances).problems)


def test_a_grantees_equal_file_from_before_its_grant_keeps_its_values(world):
    cms = world.instances["cms"]
    world.check()
    cms.add_files(SCOPE, ["f1"], 1, "00000001")
    set_meta(cms, F1, {"project": mark("project")})
    world.play(f"grant + {OF_ATLAS}, cms: audit")
    assert cms.parked() == {}
    assert len(world.instances["belle2"].addresses(*F1.names)) == 2


def test_the_operator_sees_what_would_leave_and_merges(world, tmp_path):
    atlas, _, belle2 = instances = list(world.instances.values())
    world.play(f"twin d1 + grant + {OF_CMS}")
    atlas.checkpoint()
    copy = engine_of(shutil.copyfile(atlas.path, tmp_path / "copy.db"))  # a command learns another charter
    learn_documents(copy, URLS)
    copy.dispose()
    KEYS["atlas"].save(tmp_path / "nsync.key")
    config = tmp_path / "rucio.cfg"
    options = f"instance = atlas\nkey = {tmp_path}/nsync.key\nlisten = 127.0.0.1:1\n"
    config.write_text(f"[database]\ndefault = sqlite+nsync:///{tmp_path}/copy.db\n[nsync]\n{options}")
    shown = run("conflict", "accept", str(D1), "--merge", "--dry-run", "--json", config=config)
    assert json.loads(shown.stdout)["merge"] == {
        "values": [f"project = '{mark('atlas-d1')}'"],
        "content": [f"{SCOPE}:{mark('in-atlas-d1')}"],
        "parents": [],
        "rses": ["DISK"],
        "replaced": [f"campaign = '{mark('atlas-d1')}'", "closed = False"],
    }
    unconfirmed = run("conflict", "accept", str(D1), "--merge", config=config)
    assert (unconfirmed.returncode, mark("in-atlas-d1") in unconfirmed.stdout) == (1, True)

    merge(atlas, D1)
    run_nodes(instances)
    assert atlas.parked() == {}
    assert atlas.children(*D1.names) == belle2.children(*D1.names) == {"f1", mark("in-atlas-d1")}
    assert campaign(atlas, D1) == campaign(belle2, D1) == "10.5072/campaign-of-d1"
    assert mark("above") not in signed(atlas)


def test_a_member_without_a_grant_can_merge_but_not_another_type(world):
    belle2 = world.instances["belle2"]
    world.play(f"belle2: twin d1 + belle2: twin f1 + {OF_ATLAS}")
    with pytest.raises(ConfigError, match="cannot be merged"):
        merge(belle2, F1)
    merge(belle2, D1)
    ask_for_audit(belle2)
    run_nodes(list(world.instances.values()))
    assert D1 not in belle2.parked()
    assert campaign(belle2, D1) == "10.5072/campaign-of-d1"


def test_what_release_0_7_has_merged_stays_shared(world):
    atlas, cms, belle2 = instances = list(world.instances.values())
    world.play("twin d1 + grant")
    assert all(map(world.do, OF_CMS.split(" + ")))
    cms.work()
    atlas.fetch(cms)
    atlas.edit(FORGET_THE_UPGRADE)
    with old_node(released.RELEASE_0_7) as old:
        old(atlas, "run")
    restart(atlas)
    set_meta(cms, D1, {"campaign": "later"})
    ask_for_audit(atlas)
    run_nodes(instances)
    atlas.bridge.rebuild(atlas.now_ms)
    assert atlas.parked() == {}
    assert campaign(atlas, D1) == "later"
    assert mark("in-atlas-d1") in belle2.children(*D1.names)


def test_a_site_adopts_what_its_own_organisation_has_published_of_its_rows(request):
    """The other instance is like a sidecar, which has imported d1. Its d2 is another dataset."""
    two = World("", (f"{SECOND}: create d1", "create d1"))
    with members(two, template_for(two, request)) as made:
        atlas, sidecar = made["atlas"], made[SECOND]
        sidecar.add_scope(SCOPE)
        plant(atlas, D2)
        for at in (atlas, sidecar):
            foreign_links.collection(at, D1, foreign_links.files(at, SCOPE, "f1", "f2"))
        foreign_links.make_public(sidecar, D1)
        foreign_links.make_public(sidecar, foreign_links.collection(sidecar, D2, [F1]))
        run_nodes([sidecar, atlas])
        assert atlas.parked().keys() == {D2, Attachment(D2, F1)}
        assert atlas.query("SELECT name, state FROM dids_opendata") == [("d1", "P")]
        assert mark("") not in signed(atlas)


@pytest.mark.parametrize(("twin", "did"), [("same-twin f1", F1), ("twin f1", F1), ("twin d1", F1), ("twin d1", D1)])
def test_an_undo_advises_no_attachment_of_a_twin_or_to_one(world, twin, did):
    world.play(f"{twin} + grant + {OF_CMS}, withdraw {did.name}")
    told = Told()
    taking(world.instances["atlas"], did, dialogue=told).undo()
    assert "rucio did" not in told.text
    assert (f"{did} is a private DID here" in told.text) == twin.endswith(did.name)


def test_an_undo_does_not_advise_to_publish_a_suspended_twin(world):
    atlas, told = world.instances["atlas"], Told()
    world.play(f"twin d1 + grant + {OF_CMS}, withdraw d1")
    foreign_links.make_public(atlas, D1)
    foreign_links.suspend(atlas, D1)
    taking(atlas, D1, dialogue=told).undo()
    assert "--state public" not in told.text
    assert mark("") not in signed(atlas)


@pytest.mark.long
def test_an_undo_ends_no_withdrawal_of_a_file_that_only_the_twin_contains(world):
    atlas = world.instances["atlas"]
    world.play(f"twin d1 + grant + {OF_CMS} + {OF_ATLAS.replace('1', '2')}")
    set_meta(atlas, F2, {"campaign": "waiting"})  # so that f2 gets a withdrawal of its own
    for record in (D2, D1):
        taking(atlas, record).withdraw("", with_content=True)
    atlas.attach(*D1.names, [F2.names])
    taking(atlas, D1).undo()
    assert atlas.query("SELECT name FROM nsync_withdrawn ORDER BY name") == [("d2",), ("f2",)]


def test_the_restoration_of_a_record_does_not_publish_the_twin_of_an_erased_file(world):
    atlas, cms, _ = instances = list(world.instances.values())
    world.play(f"twin f1 + grant + {OF_CMS}")
    cms.publish(Retract(Attachment(D1, F1)), Retract(F1))
    run_nodes(instances)
    with atlas.bridge.database.reading() as tx:
        missing = operations.restorable(tx, D1)
    assert F1 in missing
    with pytest.raises(ConfigError, match=f"{F1} is a private DID here"):
        operations.restore_record(atlas.bridge.database, atlas.bridge.publisher, D1, missing, atlas.now_ms)
    assert mark("") not in signed(atlas)


@pytest.mark.long
def test_an_archive_with_a_twin_is_not_said_to_offer_the_withdrawn_file(world):
    atlas, told = world.instances["atlas"], Told()
    world.play(f"twin f1 + grant + {OF_CMS}")
    atlas.add_files(SCOPE, ["private.zip"])
    with atlas.session() as session:
        member = {**key(F1), "bytes": 77, "adler32": "0000004d"}
        attach_dids(**key(Did(SCOPE, "private.zip")), dids=[member], account=ROOT, session=session)
    taking(atlas, F1, dialogue=told).withdraw("", with_content=False)
    assert "private.zip" not in told.text


def test_a_deletion_spares_a_shared_file_that_a_twin_contains(world):
    """So a deletion must read the rows of twins too."""
    atlas = world.instances["atlas"]
    world.play(f"twin d1 + grant + {OF_CMS} + create d2 + create f2 + attach d2 f2 + close d2 + publish d2, suspend d2")
    atlas.attach(*D1.names, [F2.names])
    assert taking(atlas, D2).confirm_deletion().choice.going == {D2}


@pytest.mark.parametrize("files", [1, FILES_MIN], ids=["singly", "in sheets and runs"])
def test_an_equal_file_in_a_foreign_scope_is_one_file_and_keeps_its_own_values(prepared_postgresql, tmp_path, files):
    with twin_world(prepared_postgresql, tmp_path) as world:
        atlas, _, belle2 = instances = list(world.instances.values())
        names = [f"e{number}" for number in range(files)]
        equal, private = Did(SCOPE, names[0]), PrivatePart(belle2.engine)
        belle2.add_files(SCOPE, names[:1], 1, "00000001")
        set_meta(belle2, equal, {"campaign": mark("column"), "note": mark("key")})
        private.watch_keys(["campaign", "note"], only_of=[equal.names])
        atlas.add_files(SCOPE, names, 1, "00000001")
        foreign_links.make_public(atlas, foreign_links.collection(atlas, D1, [Did(SCOPE, name) for name in names]))

        for value in ("first", None, "second"):
            atlas.edit("UPDATE dids SET campaign = :value, project = :value WHERE name LIKE 'e%'", value=value)
            run_nodes(instances)
            private.require_unchanged()
            assert belle2.query("SELECT project FROM dids WHERE name = 'e0'") == [(value,)]
        set_meta(atlas, equal, {"note": "theirs", "energy": 8})
        run_nodes(instances)
        assert keys_of(belle2, equal) == {"note": mark("key"), "energy": 8}
        foreign_links.audit(belle2)
        run_nodes(instances)
        assert belle2.parked() == {}
        assert len(atlas.query("SELECT 1 FROM replicas WHERE name = 'e0'")) == 2

        taking(atlas, D1).withdraw("", with_content=True)
        run_nodes(instances)
        private.require_unchanged()
        assert belle2.query("SELECT project FROM dids WHERE name = 'e0'") == [(None,)]
        assert keys_of(belle2, equal) == {"note": mark("key")}
        assert mark("") not in signed(belle2)


def test_readers_do_not_get_the_draft_of_an_equal_file_in_a_foreign_scope(prepared_postgresql, tmp_path):
    with twin_world(prepared_postgresql, tmp_path) as world:
        belle2 = world.instances["belle2"]
        world.watch(belle2, "f1", plant(belle2, F1, is_draft=True, is_same=True), [F1.names])
        world.play(f"{OF_ATLAS} + publish f1, set f1")
        assert belle2.children(*D1.names) == {"f1"}


@pytest.mark.parametrize("twin", ["twin f1", "same-twin f1", "twin d1"])
def test_a_twin_at_the_home_is_no_difference_there_or_elsewhere(world, twin):
    atlas, cms, _ = world.instances.values()
    world.play(f"{twin} + grant + {OF_CMS}")
    assert differences(atlas) == set()
    assert verdict(atlas, D1).cause == "parked"
    assert verdict(cms, D1).cause == {"twin f1": "parked", "same-twin f1": "", "twin d1": "unstated"}[twin]
    if twin == "twin f1":
        assert "'nsync conflict list' at atlas" in verdict(cms, D1).fix
        world.play("give-up f1")
        assert verdict(cms, D1).state == "complete"


def test_the_content_of_a_twin_in_a_foreign_scope_is_no_drift(world):
    world.play(f"belle2: twin d1 + {OF_ATLAS}")
    assert differences(world.instances["belle2"]) == {Did(SCOPE, mark("above-belle2-d1"))}


@pytest.mark.parametrize(("twin", "did"), [("twin d1", D1), ("same-twin f1", F1), ("same-twin f1", D1)])
@pytest.mark.sample("twin d1-did0")
def test_the_files_of_a_twin_are_not_counted_as_withdrawn(world, twin, did):
    atlas = world.instances["atlas"]
    world.play(f"{twin} + grant + {OF_CMS}, withdraw-all {did.name}")
    with atlas.bridge.database.reading() as tx:
        assert [(one.did, one.stored_at) for one in withdrawn_data.report(tx, atlas.now_ms)] == [(did, ())]


@pytest.mark.parametrize(("twin", "root"), [("same-twin f1", "d1"), ("twin f1", "d1"), ("twin d1", "c1")])
@pytest.mark.sample("same-twin f1-d1")
def test_a_deletion_says_that_it_spares_a_twin(world, twin, root):
    above = "cms: create c1 + cms: attach c1 d1 + cms: close c1 + cms: publish c1"
    world.play(f"{twin} + grant + {OF_CMS}{f' + {above}' if root == 'c1' else ''}, suspend {root}")
    told = Told()
    taking(world.instances["atlas"], Did(SCOPE, root), dialogue=told).confirm_deletion()
    (line,) = (line for line in told.text.splitlines() if line.startswith(f"{SCOPE}:{twin[-2:]} is not deleted"))
    assert line.endswith("only has the name of another instance's")


@pytest.mark.long
def test_the_upgrade_notes_find_merged_dids_and_no_twins(prepared_postgresql, tmp_path):
    page = (Path(__file__).parents[3] / "CHANGELOG.md").read_text()
    (query,) = re.findall(r'psql -Atc "([^"]+)" \| sort \| comm', page)
    with twin_world(prepared_postgresql, tmp_path) as world:
        atlas = world.instances["atlas"]
        world.play(f"twin d1 + twin d2 + same-twin f1 + grant + {OF_CMS} + cms: create d2")
        merge(atlas, D2)
        assert {name for (name,) in atlas.query(query)} & set(map(str, (D1, D2, F1))) == {str(D2)}
