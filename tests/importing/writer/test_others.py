"""Tests that an import changes only what its source has imported, and takes no copy away."""

from __future__ import annotations

import pytest
from rucio.core import rule as core_rule
from rucio.db.sqla.constants import DIDType, OpenDataDIDState

from nsync.core.namespace import fields
from nsync.importing.writer.items import ImportedDid, ImportedReplica, OpenDataValues
from tests.support.bridge.bystanders import Bystanders
from tests.support.bridge.curating import set_meta, set_open_data
from tests.support.bridge.importing import PUBLIC, ImportSite
from tests.support.bridge.kept_copies import deleted, kept, mirror
from tests.support.scenarios import daemons

pytestmark = pytest.mark.postgres


def test_what_a_curator_has_added_or_changed_stays(site: ImportSite) -> None:
    at, d = site.home, site.did("d")
    site.write(
        site.dataset(
            "d", "f", "g", metadata={"kept": 1, "goes": 1, "fixed": 1, "project": "a"}, is_open=True, opendata=None
        )
    )
    set_meta(at, d, {"extra": 1, "fixed": "by hand", "campaign": "c"})
    set_meta(at, site.did("g"), {"remark": 1})
    at.add_files(site.scope, ["own"])
    at.attach(site.scope, "d", [(site.scope, "own")])
    new = site.dataset("d", "f", metadata={"kept": 2, "fixed": 2})
    assert site.write(new) == ["changed left"]
    assert site.column(at, "did_meta", "meta") == {"d": {"kept": 2, "fixed": "by hand", "extra": 1}, "g": {"remark": 1}}
    assert (site.column(at, "dids", "project")["d"], site.column(at, "dids", "campaign")["d"]) == (None, "c")
    assert at.children(site.scope, "d") == site.column(at, "replicas", "path").keys() == {"f", "own"}

    set_open_data(at, d, state=OpenDataDIDState.SUSPENDED)
    at.edit("UPDATE replicas SET state = 'T' WHERE scope = :scope AND name = 'f'", scope=site.scope)
    (outcome,) = site.importer().write([new])
    assert outcome.result == "unchanged"
    assert "2 more" in outcome.notes[0][1]
    assert site.column(at, "dids_opendata", "state") == {"d": "S"}
    assert site.remove("d") == ["refused held"]
    at.set_open(site.scope, "d", True)
    assert site.write(new) == ["refused reopened"]


def test_a_source_lifts_only_the_suspensions_that_its_import_has_made(site: ImportSite) -> None:
    def write(state: str) -> None:
        site.write(*(site.dataset(name, opendata=OpenDataValues(state)) for name in ("by_source", "by_curator")))

    write(fields.PUBLIC)
    set_open_data(site.home, site.did("by_curator"), state=OpenDataDIDState.SUSPENDED)
    write(fields.SUSPENDED)
    write(fields.PUBLIC)
    assert site.column(site.home, "dids_opendata", "state") == {"by_source": "P", "by_curator": "S"}


def test_the_dids_of_others_are_never_taken_over(site: ImportSite) -> None:
    at = site.home
    site.write(site.dataset("theirs"), source="other")
    at.add_did(site.scope, "made")
    at.add_files(site.scope, ["same", "different", "unknown"], adler32="A")
    site.write(site.dataset("again"))
    at.delete_did(site.scope, "again")
    at.add_did(site.scope, "again")
    assert site.write(
        *map(site.dataset, ("theirs", "made", "again", "same")),
        site.dataset("d1", "new", site.file("different", adler32="0000000b")),
        site.dataset("d2", site.file("unknown", adler32=None, md5="ab" * 16)),
        site.dataset("d3", "same"),
    ) == [*["refused taken"] * 4, *["refused content"] * 2, "created"]
    assert site.write(ImportedDid(site.did("same"), fields.FILE, [site.file("same")], opendata=PUBLIC)) == [
        "refused taken"
    ]
    assert site.remove("theirs", "made", "again", "d3") == ["refused taken", "unchanged", "removed", "removed"]
    assert at.names(site.scope) == {"theirs", "made", "again", "same", "different", "unknown"}
    assert site.column(at, "replicas", "path") == dict.fromkeys(("same", "different", "unknown"))


def test_a_file_stays_until_the_last_dataset_lets_it_go(site: ImportSite) -> None:
    at = site.home
    site.write(site.dataset("a", "f"), site.dataset("b", "f"))
    site.write(site.dataset("c", "f"), source="other")
    moved = site.file("f", "moved")
    assert site.write(site.dataset("a", moved), site.dataset("b", moved)) == ["unchanged left"] * 2
    assert site.write(site.dataset("c", moved), source="other") == ["changed"]
    at.add_did(site.scope, "own")
    at.attach(site.scope, "own", [(site.scope, "f")])
    site.remove("a")
    site.write(site.dataset("b"))
    (outcome,) = site.importer("other").remove([site.did("c")])
    assert outcome.changes == ("1 file retained for local attachments",)
    assert site.column(at, "replicas", "path") == {"f": "moved"}
    at.detach(site.scope, "own", [(site.scope, "f")])
    site.remove("c", source="other")
    assert at.names(site.scope) == {"b", "own"}


def test_a_file_that_was_open_data_by_itself_comes_back_and_goes_with_its_dataset(site: ImportSite) -> None:
    alone = ImportedDid(site.did("f"), fields.FILE, [site.file("f")], opendata=PUBLIC)
    site.write(site.dataset("d", "f"), alone)
    assert site.remove("f") == ["removed"]
    assert site.column(site.home, "dids_opendata", "state") == {"d": "P", "f": "S"}
    assert site.write(alone) == ["changed"]
    assert site.remove("f") + site.remove("d") == ["removed"] * 2
    assert not site.home.names(site.scope)


def test_two_records_that_disagree_about_a_path_do_not_take_turns(site: ImportSite) -> None:
    items = [site.dataset(name, site.file("f", name)) for name in "ab"]
    for item in items:
        site.write(item)
    assert [site.write(item) for item in items] == [["unchanged left"], ["unchanged"]]
    site.remove("b")
    assert site.column(site.home, "replicas", "path") == {"f": "a"}


def test_a_collection_that_others_hold_is_suspended_until_they_let_it_go(site: ImportSite) -> None:
    site.write(site.dataset("d", "f"))
    site.home.add_did(site.scope, "own", DIDType.CONTAINER)
    site.home.attach(site.scope, "own", [(site.scope, "d")])
    assert site.remove("d") == ["refused held"]
    assert site.column(site.home, "dids_opendata", "state") == {"d": "S"}
    assert site.write(site.dataset("d", "f")) == ["changed"]
    site.home.detach(site.scope, "own", [(site.scope, "d")])
    assert site.remove("d") == ["removed"]


def test_no_reaper_deletes_an_imported_replica_after_a_rule_has_ended(site: ImportSite) -> None:
    site.write(site.dataset("d", site.at_disk("imported"), opendata=None, is_open=True))
    site.home.add_files(site.scope, ["stock"])
    site.home.attach(site.scope, "d", [(site.scope, "stock")])
    rule = site.home.add_rule(site.scope, "d")
    with site.home.session() as session:
        core_rule.delete_rule(rule, purge_replicas=True, session=session)
    assert {one.name for one in daemons.reaper(site.home)} == {"stock"}


def test_copies_of_rules_stay_here_and_at_a_peer(site: ImportSite) -> None:
    site.write(site.dataset("d", site.at_disk("stays"), site.at_disk("goes")))
    site.settle()
    for at in (site.peer, site.home):
        mirror(at, site.did("d"))
    site.settle()
    (outcome,) = site.importer().write([site.dataset("d", site.at_disk("stays"))])
    assert outcome.changes == ("1 file removed", "1 file retained for local rules")
    site.settle()
    for at in (site.home, site.peer):
        assert at.children(site.scope, "d") == {"stays"}
        assert not deleted(at)
        assert str(site.did("goes")) in kept(at)
    assert site.remove("d") == ["refused held"]


def test_a_locked_replica_stays_until_its_rule_has_ended(site: ImportSite) -> None:
    site.write(site.dataset("d", site.at_disk("f")))
    rule = site.home.add_rule(site.scope, "f")
    elsewhere = site.dataset("d", site.file("f", replicas=(ImportedReplica("EOS", "f", fields.BAD),)))
    assert site.write(elsewhere) == ["changed in-use"]
    with site.home.session() as session:
        core_rule.delete_rule(rule, session=session)
    assert site.write(elsewhere) == ["changed"]
    assert site.home.query("SELECT path, state FROM replicas WHERE scope = :scope", scope=site.scope) == [("f", "T")]


def test_a_checksum_is_corrected_only_before_the_file_was_shared(site: ImportSite) -> None:
    site.write(site.dataset("d", "f", opendata=OpenDataValues(None)))
    site.settle()
    right = site.file("f", bytes=11, adler32="0000000b")
    assert site.importer().write([site.dataset("d", right)])[0].changes == (
        "1 file corrected",
        "set to PUBLIC",
    )
    site.settle()
    assert site.column(site.peer, "dids", "bytes") == site.column(site.home, "dids", "bytes") == {"d": 11, "f": 11}
    assert site.column(site.peer, "replicas", "adler32") == {"f": "0000000b"}
    assert site.write(site.dataset("d", right._replace(md5="ab" * 16))) == ["unchanged"]
    assert site.write(site.dataset("d", "f", "g", opendata=OpenDataValues(fields.SUSPENDED))) == ["refused content"]
    assert site.column(site.home, "dids_opendata", "state") == {"d": "S"}
    site.remove("d")
    site.settle()
    assert not site.home.names(site.scope)
    assert site.write(site.dataset("d", "f"), site.dataset("e", right)) == ["refused content", "created"]
    site.settle()


def test_an_import_names_the_collections_of_users_that_lose_something(site):
    names, moved = ("dropped", "other", "dropped.zip", "lost.zip"), site.file("moved", "new/path")
    site.write(site.dataset("d", *names, "moved"), site.dataset("e", "e1"), site.container("c", "d", "e"))
    users = Bystanders(site.home)
    users.dataset("plain", site.did("dropped"))
    users.dataset("moved", site.did("moved"))
    users.dataset("packed", users.pack(site.did("dropped.zip"), site.did("in-dropped")))
    users.dataset("lost", users.pack(site.did("lost.zip"), site.did("in-lost")))
    users.archive("own.zip", site.did("other"))
    users.container("whole", site.did("c"))

    (tried,) = site.importer(dry_run=True).remove([site.did("e")])
    (removed,) = site.importer().remove([site.did("e")])
    (changed,) = site.importer().write([site.dataset("d", site.file("lost.zip", replicas=()), moved)])
    assert users.harmed() == {"whole", "lost", "lost-box"}
    assert users.named_in(str(tried.notes)) == users.named_in(str(removed.notes)) == {"whole"}
    assert users.named_in(str(changed.notes)) == {"whole", "lost", "lost-box"}
    assert site.scope not in dict(changed.notes)["bystanders"]
