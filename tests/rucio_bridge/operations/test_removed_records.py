"""Tests that a home keeps, reports and restores the records that a grantee erases or shrinks
(R5.7)."""

import json
import shlex
from contextlib import contextmanager
from unittest.mock import patch

import pytest

from nsync.core.namespace.keys import Attachment, Did, Identity
from nsync.core.namespace.ops import Assert, Retract
from nsync.curation import conflicts, decisions
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.signing import verify
from tests.support import cli, released
from tests.support.advice.printed import Printed
from tests.support.bridge.curating import authors, causes, record_of, set_meta, set_open_data, signed, status
from tests.support.bridge.foreign_links import WRITE, audit, collection, container, files, grant, make_public, suspend
from tests.support.bridge.restoring import machines  # noqa: F401 - a fixture
from tests.support.bridge.storage import FORGET_REPAIRS, restart
from tests.support.bridge.taking_back import change, withdraw
from tests.support.databases.instances import EXPRESSION, Instance, settle
from tests.support.histories.acts import SECOND
from tests.support.histories.members import KEYS, _charter_with_second_instance
from tests.support.histories.old_node import old_node
from tests.support.scenarios import daemons

SCOPE, DOI = "atlas.private", "10.5072/ATLAS.1"
"""A scope that atlas does not share."""
TOP, D, A, B = (Did(SCOPE, name) for name in ("top", "d", "a", "b"))
ERASURE = (D, Attachment(D, A), Attachment(D, B))
ERASED = f"{D} was erased by cms"


def shrunk(record=D, file=B):
    return f"content of {record} was removed by cms, such as {file} in {D}"


def fill(instances):
    """Lets cms make a dataset in a scope of atlas, with only `write`."""
    pair = atlas, cms = instances[:2]
    atlas.publish_dataset(SCOPE, "first", files=1)
    grant(atlas, "cms", SCOPE, WRITE)
    settle(pair)
    cms.bridge.share([SCOPE])
    collection(cms, D, files(cms, SCOPE, "a", "b"))
    settle(pair)
    return pair


@pytest.fixture
def pair(federation):
    return fill(federation)


@pytest.fixture
def public(pair):
    make_public(pair[0], D)
    set_open_data(pair[0], D, doi=DOI)
    settle(pair)
    return pair


@pytest.fixture(scope="module")
def release_0_6():
    with old_node(next(commit for commit, version in released.RELEASES.items() if version == "0.6.0")) as node:
        yield node


def retract(pair, *facts):
    atlas, cms = pair
    cms.publish(*map(Retract, facts))
    atlas.fetch(cms)
    atlas.work()


def problems(at):
    return [problem for problem in status(at, [at]).problems if problem.code == "removed-by-grantee"]


def reported(at):
    return sorted(problem.text.partition(". ")[0] for problem in problems(at))


def run(at, *arguments):
    @contextmanager
    def unresolved(name=None):
        with at.bridge.database.reading() as tx:
            yield conflicts.Unresolved(tx, name)

    with (
        patch.multiple(decisions, bridge_of=lambda _: at.bridge, wall_ms=lambda: at.now_ms),
        patch.object(decisions, "config"),
        patch.object(conflicts, "unresolved", unresolved),
    ):
        return cli.run(*arguments)


def follow(at, verb):
    """Runs the command with this verb that the status prints."""
    _, *arguments = shlex.split(Printed(at, problems(at)[0].text).command(f"nsync conflict {verb}"))
    done = run(at, *arguments, "--yes")
    assert done.returncode == 0, done.stderr


def held(at):
    """Returns the state, the DOI and the files of the dataset."""
    sql = "SELECT state, doi FROM dids_opendata LEFT JOIN dids_opendata_doi USING (scope, name) WHERE name = 'd'"
    return (*(at.query(sql) or [(None, None)])[0], at.children(*D.names))


def expire(cms):
    set_meta(cms, D, {"lifetime": -86_400})
    daemons.undertaker(cms)


def lose(cms):
    daemons.declare_bad(cms, *B.names)
    daemons.necromancer(cms)


@pytest.mark.parametrize(
    ("accident", "report", "left", "cause"),
    [(expire, ERASED, ("S", DOI, set()), ""), (lose, shrunk(), ("P", DOI, {"a"}), "unreadable")],
    ids=["undertaker", "necromancer"],
)
def test_the_home_restores_what_a_daemon_of_an_old_grantee_removes(public, release_0_6, accident, report, left, cause):
    atlas, cms = public

    def exchange():
        for _ in range(2):
            cms.fetch(atlas)
            release_0_6(cms, "run")
            atlas.fetch(cms)
            atlas.work()

    accident(cms)
    exchange()
    atlas.bridge.retry_parked(atlas.now_ms)
    audit(atlas)
    assert (reported(atlas), held(atlas)) == ([report], left)

    follow(atlas, "publish")
    exchange()
    assert held(atlas) == held(cms) == ("P", DOI, {"a", "b"})
    assert (reported(atlas), atlas.parked(), causes([atlas], D)) == ([], {}, [cause])

    if accident is expire:  # all statements are the home's now
        expire(cms)
        exchange()
        assert (reported(atlas), held(atlas)) == ([], ("P", DOI, {"a", "b"}))


@pytest.mark.parametrize(("removed", "report"), [(ERASURE, ERASED), ([Attachment(D, B)], shrunk())])
def test_an_upgraded_home_finds_earlier_removals_once(pair, release_0_6, removed, report):
    atlas, cms = pair
    change_before_publication = Attachment(D, A)
    retract(pair, change_before_publication)
    make_public(atlas, D)
    set_open_data(atlas, D, doi=DOI)
    settle(pair)
    cms.publish(*(Retract(fact) for fact in removed if fact != change_before_publication))
    atlas.fetch(cms)
    atlas.edit(FORGET_REPAIRS)  # as in the tables of 0.6.0
    release_0_6(atlas, "run")
    restart(atlas)
    assert reported(atlas) == [report]
    follow(atlas, "publish")
    restart(atlas)
    assert (reported(atlas), held(atlas)) == ([], ("P", DOI, {"b"}))


@pytest.mark.postgres
@pytest.mark.parametrize("case", ["draft", "public", "row is gone", "made again"])
def test_the_document_survives(prepared_postgresql, tmp_path, case):
    with prepared_postgresql.copied(tmp_path) as instances:
        pair = atlas, cms = fill(instances)
        atlas.add_open_data(*D.names)
        set_open_data(atlas, D, doi=DOI, meta={"title": "Results", "authors": authors(1500)})
        if case != "draft":
            make_public(atlas, D)
        settle(pair)
        before, written = held(atlas), record_of(atlas, D)
        retract(pair, *ERASURE)
        assert (reported(atlas), record_of(atlas, D)) == ([ERASED], written)
        if case == "row is gone":
            atlas.delete_did(*D.names)
        elif case == "made again":
            cms.publish(Assert(D, Identity("D")))
            settle(pair)
            assert record_of(atlas, D) == written
            audit(atlas)
            before = ("S", *before[1:])
        follow(atlas, "publish")
        settle(pair)
        assert (reported(atlas), held(atlas), record_of(atlas, D)) == ([], before, written)
        if case == "draft":
            assert DOI not in signed(atlas)
        else:
            assert record_of(cms, D) == written


@pytest.mark.parametrize("is_draft", [False, True])
def test_a_dataset_returns_into_its_container_after_two_rounds_of_removals(pair, is_draft):
    atlas, _ = pair
    atlas.set_open(*D.names, False)
    atlas.add_open_data(*container(atlas, TOP, [D]).names)
    if not is_draft:
        make_public(atlas, TOP)
    settle(pair)
    retract(pair, Attachment(D, A), Attachment(D, B))
    assert reported(atlas) == [shrunk(TOP)]
    retract(pair, D, B)
    audit(atlas)
    follow(atlas, "publish")
    assert (atlas.children(*TOP.names), atlas.children(*D.names)) == ({"d"}, {"a", "b"})
    assert (reported(atlas), atlas.parked(), TOP in atlas.catalogue()) == ([], {}, not is_draft)


def test_restoring_an_inner_record_restores_the_outer_one_and_ends_no_suspension(public):
    atlas, _ = public
    make_public(atlas, container(atlas, TOP, [D]))
    suspend(atlas, D)
    settle(public)
    retract(public, *ERASURE)
    assert len(reported(atlas)) == 2
    run(atlas, "conflict", "publish", D, "--yes")
    assert (reported(atlas), held(atlas), atlas.parked()) == ([], ("S", DOI, {"a", "b"}), {})
    assert Attachment(TOP, D) in atlas.catalogue()


def test_a_detachment_by_a_user_takes_effect_and_is_not_restored_once_accepted(public):
    atlas, cms = public
    change(cms, D, detach=[B])
    settle(public)
    run(atlas, "conflict", "accept", D, "--dry-run")
    assert (reported(atlas), held(atlas)) == ([shrunk()], ("P", DOI, {"a"}))
    follow(atlas, "accept")
    restart(atlas)
    assert reported(atlas) == []
    assert "no removal is reported" in run(atlas, "conflict", "accept", D).stderr

    retract(public, D, Attachment(D, A))
    assert ERASED in run(atlas, "conflict", "list").stdout
    shown = json.loads(run(atlas, "conflict", "show", D, "--json").stdout)
    assert shown["removals"] == [{"record": str(D), "authors": ["cms"], "missing": [str(D), f"{A} in {D}"]}]
    follow(atlas, "publish")
    assert held(atlas) == ("P", DOI, {"a"})


def test_an_accepted_erasure_deletes_no_row(public):
    atlas, _ = public
    retract(public, *ERASURE)
    follow(atlas, "accept")
    atlas.bridge.retry_parked(atlas.now_ms)
    assert (reported(atlas), held(atlas)) == ([], ("S", DOI, set()))


def test_the_report_ends_when_users_have_attached_everything_again(public):
    atlas, _ = public
    retract(public, Attachment(D, A), Attachment(D, B))
    for file, rest in ((B, [shrunk(file=A)]), (A, [])):
        change(atlas, D, attach=[file])
        atlas.work()
        assert reported(atlas) == rest


def test_a_new_dataset_of_the_grantee_does_not_become_the_erased_record(public):
    atlas, cms = public
    retract(public, *ERASURE)
    settle(public)
    cms.publish(Assert(D, Identity("D")))
    settle(public)
    assert held(atlas) == ("S", DOI, set())
    assert cms.catalogue()[D].opendata == "SUSPENDED"
    follow(atlas, "publish")
    assert held(atlas) == ("S", DOI, {"a", "b"})


def test_a_withdrawn_file_is_not_restored(public):
    atlas, _ = public
    retract(public, Attachment(D, B))
    withdraw(atlas, B)
    assert "is withdrawn" in run(atlas, "conflict", "publish", D, "--yes").stderr
    assert held(atlas) == ("P", DOI, {"a"})


def test_a_drain_can_be_the_changeset_that_confirms_the_removal(public):
    atlas, _ = public
    with patch.object(atlas.bridge.publisher, "acknowledge", return_value=[]):
        retract(public, *ERASURE)
        assert reported(atlas) == []
        atlas.add_did("atlas", "other")
        atlas.work()
    assert (reported(atlas), held(atlas)) == ([ERASED], ("S", DOI, set()))


@pytest.mark.parametrize("is_parked_still", [False, True])
def test_a_parked_removal_is_reported_and_restored(public, is_parked_still):
    atlas, _ = public
    atlas.edit("CREATE TRIGGER refuse BEFORE DELETE ON contents BEGIN SELECT RAISE(ABORT, 'refused'); END")
    retract(public, *ERASURE)
    assert (reported(atlas), held(atlas)) == ([ERASED], ("S", DOI, {"a", "b"}))
    if not is_parked_still:
        atlas.edit("DROP TRIGGER refuse")
        atlas.bridge.retry_parked(atlas.now_ms)
        assert (reported(atlas), held(atlas)) == ([ERASED], ("S", DOI, set()))
    follow(atlas, "publish")
    assert (reported(atlas), held(atlas), atlas.parked()) == ([], ("P", DOI, {"a", "b"}), {})


def test_a_restored_home_learns_the_removal_and_its_end_from_the_logs(public, machines):  # noqa: F811
    atlas, _ = public
    restored = machines.start(machines.back_up(atlas), atlas)
    retract(public, *ERASURE)
    restored.fetch(atlas)
    restored.work()
    assert (reported(restored), held(restored)) == ([ERASED], ("S", DOI, set()))
    follow(atlas, "publish")
    restored.fetch(atlas)
    restored.work()
    assert (reported(restored), held(restored)) == ([], ("P", DOI, {"a", "b"}))


def test_a_new_instance_of_the_home_reports_only_what_a_grantee_took_from_open_data(
    template_database, tmp_path, untimed_turns, request
):
    charter = _charter_with_second_instance()
    instances = atlas, _, second = [
        Instance(template_database, tmp_path, name, durable=False) for name in ("atlas", "cms", "belle2")
    ]
    second.name = SECOND
    for at in instances:
        request.addfinalizer(at.close)
        at.bridge = Bridge(at.engine, charter, charter.by_name(at.name), KEYS[at.name].sign, verify, EXPRESSION)
        at.work()
    atlas.add_scope(SCOPE)
    pair = fill(instances)
    retract(pair, Attachment(D, B))
    make_public(atlas, D)
    atlas.delete_did(SCOPE, "first")
    settle(pair)
    retract(pair, Attachment(D, A))

    second.now_ms = atlas.now_ms
    second.fetch(atlas)
    second.work()
    assert [str(note) for note in notes_at(second)] == [shrunk(file=A)]
    run(second, "conflict", "publish", D, "--yes")
    settle([atlas, second])
    assert (notes_at(atlas), atlas.children(*D.names)) == ([], {"a"})


def notes_at(at):
    with at.bridge.database.reading() as tx:
        return conflicts.Unresolved(tx).removals
