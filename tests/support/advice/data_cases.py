"""Provokes the problems of data, copies and imports, and follows the advice."""

from __future__ import annotations

from unittest.mock import patch

from rucio.core import rule as core_rule
from rucio.db.sqla.constants import DIDType, OpenDataDIDState

from nsync.common.clocks import wall_ms
from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.signing import SigningKey, verify
from nsync.store.inheritance import Inheritance
from nsync.testbed.site import PASSWORD
from tests.support.advice.bed import cures
from tests.support.advice.federation_cases import mirror
from tests.support.bridge import foreign_links
from tests.support.bridge.curating import set_open_data
from tests.support.bridge.held_files import content
from tests.support.bridge.taking_back import change, publish
from tests.support.databases import foreign_keys
from tests.support.databases.instances import EXPRESSION, settle
from tests.support.scenarios import daemons


def take_out(bed, data):
    """Lets the home detach the last file of a dataset, and returns its name."""
    file = data.files.pop()
    change(data.home, Did(data.scope, data.name), detach=[Did(data.scope, file)])
    return file


def suspend(bed, data):
    data.home.set_open_data(data.scope, data.name, OpenDataDIDState.SUSPENDED)
    bed.public.remove(data)


def is_locked(at, file):
    return bool(at.query("SELECT 1 FROM locks WHERE name = :name", name=file))


# ---- what does not get out


@cures("too-many")
def large_publication(bed):
    bed.atlas.restart(publish_max="2")
    bed.publish(files=3)
    bed.advice(bed.atlas, "too-many").paste("nsync bridge allow")
    bed.wait_for_data()
    bed.atlas.restart(publish_max=None)


@cures("withheld", is_slow=True)
def withdrawn_and_public_again(bed):
    data = bed.published()
    suspend(bed, data)
    bed.wait_for_data()
    bed.atlas.says("did", "withdraw", data.did)
    bed.atlas.set_open_data(data.scope, data.name, OpenDataDIDState.PUBLIC)
    bed.public.append(data)
    advice = bed.advice(bed.atlas, "withheld")
    assert data.did in advice.paste("nsync did withheld", codes=(0, 4))
    advice.paste("nsync did withdraw --undo", DID=data.did)


@cures("before-grant", "withheld", is_alone=True, is_slow=True)
def file_of_a_grantee(bed):
    data, cms = bed.published(), bed.cms
    cms.add_files(data.scope, ["early"])
    change(cms, Did(data.scope, data.name), attach=[Did(data.scope, "early")])
    bed.atlas.says("grant", "add", "cms", data.scope, "write")
    bed.advice(cms, "before-grant").paste("nsync bridge allow")
    bed.wait(lambda: "early" in bed.atlas.children(data.scope, data.name), bed.said)

    cms.delete_replicas(data.scope, ["early"])
    bed.advice(cms, "withheld", "still public").paste("nsync bridge allow")
    bed.advice(bed.atlas, "removed-by-grantee").paste("nsync conflict accept")


@cures("leaked-data", is_alone=True, is_slow=True)
def collection_of_an_earlier_release(bed):
    atlas, cms = bed.atlas, bed.cms
    atlas.add_scope("atlas.private")
    secrets = foreign_links.files(atlas, "atlas.private", "secret1", "secret2")
    work = foreign_links.collection(atlas, Did(atlas.scope, "work"), secrets)
    atlas.restart(shared_scopes=atlas.scope)
    bed.wait(lambda: cms.names(atlas.scope), bed.said)
    for member in bed.members:
        member.stop()
        charter, sign = member.known().charter(), SigningKey.load(member.key_file).sign
        member.bridge = Bridge(member.engine, charter, charter.by_name(member.name), sign, verify, EXPRESSION)
        member.now_ms = wall_ms()
    with patch.object(Inheritance, "passing", lambda _, links: set(links)):  # as up to 0.4.0
        foreign_links.make_public(cms, foreign_links.container(cms, Did(cms.scope, "mix"), [work]))
        settle(bed.members)
        foreign_links.audit(atlas)
        settle(bed.members)
    for member in bed.members:
        member.serve()
    assert cms.names("atlas.private") == {"secret1", "secret2"}
    bed.advice(atlas, "leaked-data").paste("for did in")
    bed.wait(lambda: not cms.names("atlas.private"), bed.said)
    assert atlas.names("atlas.private") == {"secret1", "secret2"}
    foreign_links.suspend(cms, Did(cms.scope, "mix"))


# ---- what does not get in


@cures("incomplete", "incomplete-at-peer", is_slow=True)
def deleted_rows(bed):
    data = bed.published()
    bed.cms.edit("DELETE FROM contents WHERE child_name = :name", name=data.files[0])
    advice = bed.advice(bed.cms, "incomplete")
    at_atlas = bed.advice(bed.atlas, "incomplete-at-peer")
    at_atlas.paste("nsync peer list", codes=(0, 4))
    assert "nsync diff" in at_atlas.paste("nsync status", at=bed.cms, codes=(4,))
    advice.paste("nsync did status", codes=(0, 4))
    advice.paste("nsync diff")


@cures("parked", is_alone=True, is_slow=True)
def deleted_rse_of_the_same_name(bed):
    bed.published()
    for verb in ("add", "remove"):
        assert bed.cms.run(["rucio", "rse", verb, "ATLAS_NEW"]).returncode == 0
    assert bed.atlas.run(["rucio", "rse", "update", "SE", "--key", "name", "--value", "NEW"]).returncode == 0
    listed = bed.advice(bed.cms, "parked").paste("nsync conflict list", codes=(0, 4))
    for command in dict.fromkeys(listed.commands):
        if command.startswith("rucio rse"):
            listed.paste(command)
    bed.cms.restart()


@cures("parked", "parked-at-peer", is_slow=True)
def private_scope_of_the_same_name(bed):
    for member in bed.members:
        member.add_scope("atlas.raw")
    bed.publish(scope="atlas.raw")
    listed = bed.advice(bed.cms, "parked").paste("nsync conflict list", codes=(0, 4))
    assert "parked" in bed.advice(bed.atlas, "parked-at-peer").paste("nsync status", at=bed.cms, codes=(4,))
    if "rucio account add" in listed:
        listed.paste("rucio account add")
    listed.paste("rucio scope update")
    bed.cms.restart()


@cures("conflict", is_alone=True, is_slow=True)
def file_of_a_grantee_with_the_same_name(bed):
    atlas, cms = bed.atlas, bed.cms
    bed.published()
    for member in bed.members:
        member.restart(shared_scopes=atlas.scope)
    atlas.says("grant", "add", "cms", atlas.scope, "write")
    bed.wait(lambda: "create" in cms.says("grant", "list"), bed.said)
    atlas.stop()
    atlas.add_did(atlas.scope, "clash")
    cms.add_did(atlas.scope, "clash", DIDType.CONTAINER)
    bed.wait(lambda: not cms.query("SELECT 1 FROM nsync_outbox"), bed.said)
    atlas.serve()
    listed = bed.advice(cms, "conflict").paste("nsync conflict list", codes=(0, 4))
    listed.paste("rucio did remove")
    # Rucio erases a DID only after a day.
    cms.edit("UPDATE dids SET expired_at = expired_at - interval '2 days' WHERE expired_at IS NOT NULL")
    daemons.undertaker(cms)
    bed.wait(lambda: cms.query("SELECT 1 FROM dids WHERE name = 'clash' AND did_type = 'D'"), bed.said)


@cures("removed-by-grantee", is_slow=True, is_alone=True)  # its grant stays
def file_that_a_grantee_detaches(bed):
    atlas, cms = bed.atlas, bed.cms
    data = bed.published(files=3)
    atlas.says("grant", "add", "cms", atlas.scope, "write", "remove")
    bed.wait(lambda: cms.query("SELECT 1 FROM nsync_shared_scope WHERE scope = :scope", scope=data.scope), bed.said)
    for file, command in ((data.files[0], "nsync conflict publish"), (data.files[2], "nsync conflict accept")):
        bed.wait_for_data()
        change(cms, Did(data.scope, data.name), detach=[Did(data.scope, file)])
        advice = bed.advice(atlas, "removed-by-grantee", saying=file)
        assert f"missing: {data.scope}:{file}" in advice.paste("nsync conflict show", codes=(4,))
        advice.paste(command)
    data.files.pop()


# ---- restores


@cures("unconfirmed", "unprotected", "branched-log", is_slow=True)
def restored_database(bed):
    backup = bed.copy_database(bed.atlas)
    bed.atlas.serve()
    data = bed.published()
    bed.atlas.stop()
    bed.atlas.use_database(backup)
    bed.atlas.serve()
    bed.advice(bed.atlas, "unconfirmed").paste("nsync did confirm")
    bed.advice(bed.atlas, "unprotected").paste("rucio rule add")
    assert all(is_locked(bed.atlas, file) for file in data.files)
    bed.advice(bed.atlas, "branched-log").paste("nsync key rotate")


@cures("restored", is_slow=True, is_alone=True)
def dump_without_a_peer(bed):
    def restore():
        bed.cms.stop()
        bed.cms.edit("UPDATE nsync_kept SET value = :stamp WHERE name = 'stamp against restores'", stamp=b"1 1")
        bed.cms.serve()
        bed.wait(lambda: "no peer answers" in bed.cms.node.said(), bed.said)
        return bed.advice(bed.cms, "restored")

    bed.published()
    bed.atlas.stop()
    restore().paste("nsync did confirm")
    bed.wait_for_end(bed.cms, "restored")
    restore()
    bed.atlas.serve()


# ---- copies


@cures("few-copies", is_alone=True, is_slow=True)
def single_copy(bed):
    bed.atlas.restart(copies_min="2")
    data = bed.published()
    bed.atlas.storage.protect(data.name, scope=data.scope)
    advice = bed.advice(bed.atlas, "few-copies", "mirror add")
    advice.paste("nsync copies", codes=(0, 3, 4))
    mirror(bed, bed.cms, advice)


@cures("mirror-stuck", "mirror-partial", is_slow=True)
def mirror_without_its_rule_or_room(bed):
    data = bed.mirrored()
    (rule,) = (
        str(rule).replace("-", "")
        for (rule,) in bed.cms.query("SELECT id FROM rules WHERE name = :name", name=data.name)
    )
    with daemons.as_rucio(bed.cms), bed.cms.session() as session:
        core_rule.update_rule(rule, {"locked": False}, session=session)
        core_rule.delete_rule(rule, purge_replicas=False, soft=False, session=session)
    advice = bed.advice(bed.cms, "mirror-partial")
    advice.paste("nsync mirror list", codes=(0, 3, 4))
    advice.paste("nsync mirror add")
    bed.wait_for_end(bed.cms, "mirror-partial")

    bed.cms.says("mirror", "add", "--name", data.name, "--budget", "30B", "--yes", code=4)
    bed.advice(bed.cms, "mirror-stuck").paste("nsync mirror add", SIZE="1GB")
    assert all(is_locked(bed.cms, file) for file in data.files)


@cures("kept-copy", is_slow=True)
def detached_file_that_the_home_still_offers(bed):
    data = bed.mirrored()
    other = bed.publish()
    change(bed.atlas, Did(other.scope, other.name), attach=[Did(data.scope, data.files[-1])])
    other.files.append(data.files[-1])
    bed.atlas.storage.protect(other.name, scope=other.scope)
    bed.wait_for_data()
    file = take_out(bed, data)
    advice = bed.advice(bed.cms, "kept-copy")
    assert file in advice.paste("nsync did kept", codes=(0, 4))
    advice.paste("nsync did release")


@cures("last-copy", is_slow=True, is_alone=True)  # its row stays for good
def detached_file_that_nobody_offers(bed):
    data = bed.mirrored()
    file = take_out(bed, data)
    advice = bed.advice(bed.cms, "last-copy")
    assert file in advice.paste("nsync did kept", codes=(0, 4))
    assert file in advice.paste("nsync log")
    advice.paste("rucio rule add")
    advice.paste("nsync did release")
    daemons.judge_evaluator(bed.cms)
    assert is_locked(bed.cms, file)
    assert file not in {deleted.name for deleted in daemons.reaper(bed.cms)}


@cures("withdrawn-copy", "kept-row", is_slow=True)
def withdrawn_dataset(bed):
    data = bed.mirrored()
    suspend(bed, data)
    bed.wait_for_data()
    bed.atlas.says("did", "withdraw", data.did)
    advice = bed.advice(bed.cms, "withdrawn-copy")
    advice.paste("nsync did release")
    daemons.run(bed.cms, "judge-evaluator", "judge-cleaner")
    assert "replicas" in bed.advice(bed.cms, "kept-row").paste("nsync conflict list", codes=(0, 4))
    assert {deleted.name for deleted in daemons.reaper(bed.cms)} >= set(data.files)
    assert all(content(file) in bed.atlas.storage.shelf.files.values() for file in data.files)


# ---- bad files


def verify_now(at, data):
    return at.run(["nsync", "verify", data.did, "--read"])


@cures("bad-file", "file-in-repair", is_slow=True)
def damaged_file_without_a_rule(bed):
    data = bed.mirrored()
    (rule,) = (
        str(rule).replace("-", "")
        for (rule,) in bed.atlas.query("SELECT id FROM rules WHERE name = :name", name=data.name)
    )
    with daemons.as_rucio(bed.atlas), bed.atlas.session() as session:
        core_rule.delete_rule(rule, purge_replicas=False, soft=False, session=session)
    bed.atlas.storage.damage(data.files[0])
    verify_now(bed.atlas, data)
    advice = bed.advice(bed.atlas, "bad-file")
    advice.paste("rucio rule add")
    advice.paste("nsync verify", codes=(3, 4))
    advice = bed.advice(bed.atlas, "file-in-repair")
    daemons.necromancer(bed.atlas)
    assert bed.atlas.storage.fetch() == [data.files[0]]
    advice.paste("nsync verify")


@cures("reported-file", is_slow=True)
def file_that_was_bad_at_both(bed):
    data = bed.mirrored()
    for member in bed.members:
        member.storage.damage(data.files[0])
    verify_now(bed.atlas, data)
    advice = bed.advice(bed.cms, "reported-file")
    bed.cms.storage.shelf.files["SE", data.files[0]] = content(data.files[0])  # from the site's backup
    advice.paste("nsync verify")
    bed.advice(bed.atlas, "bad-file").paste("nsync verify", codes=(3, 4))
    daemons.necromancer(bed.atlas)
    assert bed.atlas.storage.fetch() == [data.files[0]]


@cures("verify-stopped", is_slow=True)
def unmounted_disk(bed):
    data, shelf = bed.mirrored(files=6), bed.atlas.storage.shelf
    mounted, shelf.files = shelf.files, {}
    verify_now(bed.atlas, data)
    advice = bed.advice(bed.atlas, "verify-stopped")
    shelf.files = mounted
    advice.paste("nsync verify")


@cures("unchecked-storage", is_slow=True)
def storage_that_was_down(bed):
    data, shelf = bed.published(), bed.atlas.storage.shelf
    shelf.status = 403
    verify_now(bed.atlas, data)
    advice = bed.advice(bed.atlas, "unchecked-storage")
    shelf.status = None
    advice.paste("nsync verify")


# ---- imports of another Rucio


@cures("source-waits", "source-fails", "source-stale", is_alone=True, is_slow=True)
def imported_rucio(bed):
    source, atlas = bed.new_member("source"), bed.atlas
    source.add_scope("atlas.remote")
    datasets = [bed.publish(source, scope="atlas.remote") for _ in range(2)]
    source.serve_rucio()
    (password := bed.directory / "password").write_text(PASSWORD)
    login = ["--user", "ddmlab", "--account", "root", "--password-file", str(password)]
    chosen = ["--name", "far", "--scope", "atlas.remote", "--rse", "SE", "--rename", "SE=FAR"]
    command = ["import", "rucio", source.rucio_url, *login, *chosen]
    atlas.says(*command)
    bed.wait_for_data()

    source.edit("DELETE FROM dids_opendata WHERE name = :name", name=datasets[0].name)
    atlas.says(*command, code=4)
    bed.advice(atlas, "source-waits").paste("nsync import source approve")
    atlas.says(*command)
    bed.public.remove(datasets[0])

    source.stop_rucio()
    atlas.run(["nsync", *command])
    assert "far" in bed.advice(atlas, "source-fails").paste("nsync import source list", codes=(0, 4))
    source.serve_rucio()
    following = atlas.start(*command, "--follow")
    bed.wait_for_end(atlas, "source-fails")
    following.kill()
    bed.advice(atlas, "source-stale").paste("nsync import source forget")


@cures("expiring", "blocked-undertaker", is_slow=True)
def lifetimes_of_a_record(bed):
    data = bed.published()
    rule_id = bed.atlas.storage.protect(data.name, scope=data.scope)
    with bed.atlas.session() as session:
        core_rule.update_rule(rule_id, {"lifetime": 86400}, session=session)
    bed.advice(bed.atlas, "expiring", rule_id).paste("rucio rule update")
    bed.atlas.edit("UPDATE dids SET expired_at = '2100-01-01' WHERE name = :name", name=data.name)
    bed.advice(bed.atlas, "expiring", "2100-01-01").paste("rucio did metadata")
    foreign_keys.set_action(bed.atlas.engine, foreign_keys.AS_42)
    bed.atlas.edit("UPDATE dids SET expired_at = '2020-01-01' WHERE name = :name", name=data.name)
    bed.advice(bed.atlas, "blocked-undertaker", "2020-01-01").paste("rucio did metadata")
    foreign_keys.set_action(bed.atlas.engine, foreign_keys.CASCADE)


@cures("borrowed-rule", is_slow=True)
def version_of_an_earlier_release(bed):
    atlas, old = bed.atlas, bed.published()
    atlas.storage.protect(old.name, scope=old.scope)
    new = Did(old.scope, f"{old.name}-v2")
    publish(atlas, new, [Did(old.scope, file) for file in old.files])
    set_open_data(atlas, new, meta={"relations": [{"type": "IsNewVersionOf", "did": old.did, "title": old.did}]})
    bed.public.append(old._replace(name=new.name))
    bed.advice(atlas, "borrowed-rule", str(new)).paste("rucio rule add")
