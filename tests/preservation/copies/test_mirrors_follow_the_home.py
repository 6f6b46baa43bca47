"""Tests what a mirror does and says when the home withdraws, restores or loses data."""

from __future__ import annotations

import re

import pytest
from rucio.core import rule as core_rule
from rucio.db.sqla.constants import OpenDataDIDState

from nsync.core.charter.amendments import leaving
from nsync.core.charter.charter import Place
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.namespace.keys import Did
from nsync.signing import verify
from tests.support.bridge import storage
from tests.support.bridge.curating import settle_and_compare, status
from tests.support.bridge.kept_copies import deleted, kept, mirror
from tests.support.bridge.mirrors import add, copy_all, problems, report, ruled, run_node
from tests.support.bridge.releasing import release
from tests.support.bridge.restoring import adopt
from tests.support.bridge.taking_back import change, withdraw
from tests.support.charters import after
from tests.support.databases.instances import Instance
from tests.support.fixed_keys import ROOTS, charter_document, known
from tests.support.scenarios import daemons

SCOPE = "atlas.private"
D, F0, F1 = (Did(SCOPE, name) for name in ("d", "d.f0", "d.f1"))
LONG = pytest.mark.long
FILES = {"d.f0", "d.f1", "d.f2"}


def mirrored(instances: list[Instance]) -> list[Instance]:
    """Lets cms mirror atlas, which has one dataset. Returns the two."""
    pair = atlas, cms = instances[:2]
    atlas.publish_dataset(*D.names)
    settle_and_compare(pair)
    add(cms, organisation="atlas")
    return pair


def lines(at: Instance, instances: list[Instance]) -> tuple[list[str], list[str], str]:
    """Returns the codes of the problems and of the notes about the data, and all their text."""
    summary = status(at, instances)
    found = [[line for line in kind if SCOPE in line.text] for kind in (summary.problems, summary.notes)]
    text = "\n".join(line.text for kind in found for line in kind)
    return [line.code for line in found[0]], [line.code for line in found[1]], text


def end_rules(at: Instance) -> None:
    with daemons.as_rucio(at), at.session() as session:
        for (rule_id,) in at.query("SELECT id FROM rules"):
            core_rule.update_rule(str(rule_id).replace("-", ""), {"lifetime": 0}, session=session)


def is_copied(at: Instance, instances: list[Instance]) -> bool:
    run_node(at, instances)
    daemons.judge_evaluator(at)
    copy_all(at, instances)
    return deleted(at) == set() and report(at).amounts.copied == (1, 3, 30) and problems(at) == {}


# ---- withdrawals


def test_a_withdrawal_is_one_line_its_advice_deletes_all_and_an_undo_copies_again(either: list[Instance]) -> None:
    pair = atlas, cms = mirrored(either)
    copy_all(cms, pair)
    atlas.set_open_data(*D.names, state=OpenDataDIDState.SUSPENDED)
    withdraw(atlas, D, reason="embargo")
    run_node(cms, pair)
    codes, notes, text = lines(cms, pair)
    assert (codes, notes) == (["withdrawn-copy"], [])
    assert "embargo" in text
    assert "rucio rule" not in text
    assert deleted(cms) == set()

    release(cms, *re.findall(r"'nsync did release --withdrawn (\S+)'", text)[:1], only_withdrawn=True)
    codes, notes, text = lines(cms, pair)
    assert (codes, notes) == ([], ["kept-row"])
    assert "4 rows in all" in text
    assert deleted(cms) == FILES
    assert ruled(cms) == []
    cms.bridge.retry_parked(cms.now_ms)
    assert cms.names(SCOPE) == set()

    atlas.set_open_data(*D.names, state=OpenDataDIDState.PUBLIC)
    withdraw(atlas, D, undo=True)
    assert is_copied(cms, pair)


@pytest.mark.parametrize(
    "moment", [pytest.param("noticed", marks=LONG), "unnoticed", pytest.param("still ending", marks=LONG)]
)
def test_a_rule_that_is_ended_while_the_data_are_not_public_is_made_again(
    federation: list[Instance], moment: str
) -> None:
    pair = atlas, cms = mirrored(federation)
    copy_all(cms, pair)
    atlas.set_open_data(*D.names, state=OpenDataDIDState.SUSPENDED)
    run_node(cms, pair)
    assert list(problems(cms)) == ["not-public"]
    end_rules(cms)
    if moment != "still ending":
        assert deleted(cms) == FILES
    if moment == "noticed":
        run_node(cms)
    atlas.set_open_data(*D.names, state=OpenDataDIDState.PUBLIC)
    assert is_copied(cms, pair)
    assert ruled(cms) == ["d"]


@LONG
def test_a_rule_that_is_deleted_while_the_data_are_public_stays_deleted(federation: list[Instance]) -> None:
    pair = atlas, cms = mirrored(federation)
    copy_all(cms, pair)

    def suspend_for_a_while() -> None:
        for state in (OpenDataDIDState.SUSPENDED, OpenDataDIDState.PUBLIC):
            atlas.set_open_data(*D.names, state=state)
            run_node(cms, pair)

    suspend_for_a_while()
    end_rules(cms)
    assert deleted(cms) == FILES
    run_node(cms)
    suspend_for_a_while()
    assert ruled(cms) == []
    assert "'nsync mirror add --name m'" in problems(cms)["deleted"].fix


@LONG
def test_several_rules_and_parts_make_one_line_and_only_the_rule_of_the_mirror_ends(
    sqlite_pair: list[Instance],
) -> None:
    pair = atlas, cms = sqlite_pair
    atlas.publish_dataset(*D.names)
    settle_and_compare(pair)
    of_a_user = mirror(cms, D, locked=False)
    add(cms, organisation="atlas")
    atlas.bridge.publisher.links_max = 1
    atlas.set_open_data(*D.names, state=OpenDataDIDState.SUSPENDED)
    withdraw(atlas, D)
    run_node(cms, pair)
    codes, notes, text = lines(cms, pair)
    assert (codes, notes) == (["withdrawn-copy"], [])
    assert re.findall(r"rucio rule update (\S+)", text) == [of_a_user]
    release(cms, str(D), last_too=True)
    assert lines(cms, pair)[:2] == ([], ["kept-row"])
    assert deleted(cms) == FILES
    assert ruled(cms) == ["d"]


def test_the_advice_for_a_withdrawn_file_costs_neither_the_rule_nor_a_lost_file(either: list[Instance]) -> None:
    pair = atlas, cms = mirrored(either)
    copy_all(cms, pair)
    change(atlas, D, detach=[F0, F1])
    settle_and_compare(pair)
    assert lines(cms, pair)[:2] == (["last-copy"], [])
    withdraw(atlas, F0)
    settle_and_compare(pair)
    cms.bridge.retry_parked(cms.now_ms)
    text = lines(cms, pair)[2]
    assert "rucio rule update" not in text
    release(cms, *re.findall(r"'nsync did release --withdrawn (\S+)'", text)[:1], only_withdrawn=True)
    assert deleted(cms) == {F0.name}
    assert set(kept(cms)) == {str(F1)}
    release(cms, str(D), last_too=True)
    assert deleted(cms) == {F1.name}
    assert ruled(cms) == ["d"]


# ---- losses


@pytest.mark.parametrize("closing", ["suspend", "detach"])
def test_a_lost_file_is_one_problem_at_its_home_until_a_curator_closes_the_case(
    either: list[Instance], closing: str
) -> None:
    pair = atlas, cms = mirrored(either)
    atlas.edit("DELETE FROM replicas WHERE name = 'd.f0'")
    settle_and_compare(pair)
    copy_all(cms, pair)
    assert "no-source" in problems(cms)
    for at in pair:
        codes, notes, text = lines(at, pair)
        assert (codes, notes) == ((["incomplete"], []) if at is atlas else ([], ["incomplete"]))
        assert "tombstone" in text
        # cms cannot tell whether atlas has the file at a private RSE.
        assert ("(lost)" if at is atlas else "(unreadable)") in text

    if closing == "suspend":
        atlas.set_open_data(*D.names, state=OpenDataDIDState.SUSPENDED)
    else:
        change(atlas, D, detach=[F0])
    run_node(cms, pair)
    assert deleted(cms) <= {F0.name}  # the row of the replica that never arrived
    run_node(cms, pair)
    assert [lines(at, pair)[0] for at in pair] == [[], []]
    assert report(cms).state == "done"


@LONG
def test_a_file_in_a_downtime_is_not_called_lost(federation: list[Instance]) -> None:
    pair = atlas, _ = mirrored(federation)
    storage.update(atlas, "DISK", availability_read=False)
    settle_and_compare(pair)
    assert all("(unreadable)" in lines(at, pair)[2] for at in pair)


@pytest.mark.long
def test_what_a_member_that_has_left_took_with_it_is_a_note(either: list[Instance]) -> None:
    atlas, cms = mirrored(either)
    belle2 = either[2]
    settle_and_compare(either)
    author, before = atlas.bridge.me.author, KnownDocuments.read(charter_document(), verify)
    ends = [Place(head.seq, head.hash) for head in atlas.bridge.peer_log.heads() if head.author == author]
    left = after(
        before.document(before.charter_chain()[-1]), leaving(before, "atlas", {author: ends}), by=ROOTS.values()
    )
    adopt(rest := [cms, belle2], known([left], before).text())
    cms.edit("UPDATE locks SET state = 'S'", "UPDATE rules SET state = 'S'")
    settle_and_compare(rest)
    for at in rest:
        codes, notes, text = lines(at, rest)
        assert (codes, notes) == ([], ["incomplete"])
        assert "nothing is left to do, since atlas has left" in text
