"""Tests with real commands and nodes that a minority's line of charters is not followed, also after
a restore, and that an invitation decides between lines (R5.1)."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable
from typing import Callable

import pytest

from nsync.core.charter.documents import Document
from nsync.core.charter.known_documents import KnownDocuments
from nsync.errors import ConfigError
from nsync.federation import stored
from nsync.signing import SigningKey
from nsync.store import documents
from nsync.store.sql.transactions import writing
from tests.support import nodes
from tests.support.charters import after, false_line, key, listed, valid_keys
from tests.support.federation_commands import charter, member  # noqa: F401 - a fixture
from tests.support.new_members import NewMember
from tests.support.waiting import wait_until


def known(at: NewMember) -> KnownDocuments:
    with at.engine.connect() as connection:
        return documents.known(connection)


def bring(to: NewMember, new: Iterable[Document]) -> None:
    with writing(to.engine) as connection:
        assert documents.learn(connection, new)[1] == []


def reports(at: NewMember) -> str:
    return nodes.run(["nsync", "status"], at.environment()).stdout


def root(of: NewMember) -> SigningKey:
    return SigningKey.load(of.home / "nsync" / "root.key")


def admit(by: NewMember, newcomer: NewMember, *options: str) -> None:
    joining = newcomer.start("join", by.invitation(), *options)
    wait_until(lambda: "has asked to join" in joining.said(), joining.said)
    assert known(by).member(newcomer.name) is None, "an invitation alone admits nobody"
    by.says("approve", newcomer.name, "--yes")
    assert joining.ended() == 0, joining.said()


def serve(at: NewMember) -> None:
    node = at.start()
    wait_until(lambda: "listens on" in node.said(), node.said)


class Two:
    """Holds ska, whose node runs, and dune, which it has admitted."""

    def __init__(self, ska: NewMember, dune: NewMember) -> None:
        self.ska, self.dune = ska, dune
        ska.says("init", *ska.described)
        self.first = next(iter(known(ska)))
        self._backup = ska.query("SELECT name, value FROM nsync_kept WHERE name LIKE 'documents%'")
        serve(ska)
        admit(ska, dune, *dune.described)
        self.keys = {bytes.fromhex(one.public_key) for one in (ska, dune)}

    def restore_founder(self, with_files: bool) -> None:
        """Takes the documents of ska back to the time when it was alone."""
        self.ska.stop()
        self.ska.edit("DELETE FROM nsync_kept WHERE name LIKE 'charter%' OR name LIKE 'documents%'")
        for name, value in self._backup:
            self.ska.edit("INSERT INTO nsync_kept VALUES (:name, :value)", name=name, value=value)
        for path in () if with_files else self.ska.home.rglob("nsync.key.*"):
            path.unlink()


@pytest.fixture
def two(member: Callable[[str], NewMember]) -> Two:  # noqa: F811
    return Two(member("ska"), member("dune"))


def test_the_root_key_of_the_founder_gives_nobody_else_a_key(two: Two) -> None:
    ska, dune, false = two.ska, two.dune, false_line(two.first, root(two.ska), "dune", 4)
    bring(dune, false)
    serve(dune)
    wait_until(lambda: known(ska).digest == known(dune).digest, dune.said)
    for at in (ska, dune):
        assert charter(at)["version"] == 2
        assert valid_keys(known(at).charter()) == two.keys
        said = reports(at)
        assert "other-charter" in said
        assert "nsync join INVITATION" in said
        assert key("false key").public.hex() in said

    exported = dune.home / "to_sign.json"
    dune.says("init", "--scope", "protodune.", "--export", str(exported))
    assert json.loads(exported.read_text())["to_sign"][0]["charter"]["version"] == 3
    assert key("false root").public.hex() not in exported.read_text()

    (dune.home / "nsync" / "root.key").unlink()  # it is offline
    dune.says("join", ska.invitation())
    assert "other-charter" not in reports(dune)
    assert charter(dune)["version"] == 2

    two.restore_founder(with_files=True)
    bring(ska, false)
    serve(ska)
    assert charter(ska)["version"] == 2, "the anchor beside the key counts"

    two.restore_founder(with_files=False)
    bring(ska, false)
    assert charter(ska)["version"] == 4
    assert "dune has OTHER ROOT KEYS" in ska.says("join", dune.invitation(), "--yes")
    assert valid_keys(known(ska).charter()) == two.keys
    assert "other-charter" not in reports(ska)


@pytest.mark.long
def test_who_joined_by_a_losing_version_is_admitted_again_only_with_approval(two: Two) -> None:
    ska, dune = two.ska, two.dune
    two.restore_founder(with_files=False)
    second = after(two.first, listed("ska", root(ska), dois=["10.5072/"]), by=[root(ska)])
    bring(ska, [second, after(second, by=[root(ska)])])
    serve(ska)
    serve(dune)
    dune.add_scope("dune.open")
    dune.publish_dataset("dune.open", "d1")
    wait_until(lambda: known(dune).rivals(), dune.said)
    admit(ska, dune, "--yes")
    wait_until(lambda: ska.shows("dune.open") == {"d1"}, lambda: ska.said() + dune.said())
    assert charter(ska) == charter(dune)
    assert "other-charter" not in reports(dune)

    hidden = listed("ska", key("false root"), dois=["10.5072/"])
    bring(ska, [after(known(ska).document(known(ska).anchor.version), listed("cta"), hidden, by=[root(dune)])])
    refusal = ska.says("approve", "cta", "--yes", code=1)
    assert "dune proposed for ska to add the root key" in refusal
    assert "CHANGES THE ROOT KEYS of ska" in ska.says(*refusal.rpartition("nsync ")[2].split(), "--yes", code=1)


def ask_to_join(at: NewMember, newcomer: NewMember):
    joining = newcomer.start("join", at.invitation(), *newcomer.described)
    wait_until(lambda: "has asked to join" in joining.said(), joining.said)
    return joining


@pytest.mark.long
def test_nobody_signs_two_versions_unawares_and_divided_votes_block_nothing(two: Two) -> None:
    ska, dune = two.ska, two.dune
    before = known(ska)
    second = before.document(before.anchor.version)
    for_lsst = after(second, listed("lsst"), by=[root(dune)])
    bring(ska, [after(second, listed("cta"), by=[root(ska)]), for_lsst])
    digest = known(ska).digest
    for command in ("approve lsst", "charter expel dune", "init --scope skao.", "leave"):
        said = ska.says(*command.split(), "--yes", code=1)
        assert "ska signed another version 3" in said
        assert "for cta" in said
        assert "--sign-both" in said
    with pytest.raises(ConfigError, match="meanwhile"):  # a command that has waited at its question
        stored.save(ska.engine, [for_lsst.with_signature(root(ska))], ska.home / "unused.key", checked=before)
    assert known(ska).digest == digest
    assert "not-captured" not in reports(ska)

    assert "still needs" in ska.says("approve", "cta", "--yes")
    assert "is in effect" in ska.says("approve", "lsst", "--yes", "--sign-both")
    assert "version 4 of the charter 'opendata' still needs" in ska.says("approve", "cta", "--yes")

    bring(dune, [*known(ska), after(second, listed("km3"), by=[root(ska)])])
    said = dune.says("approve", "cta", "km3", "--yes")
    assert "(only for cta) is in effect" in said
    assert "the change for km3 still needs" in said


@pytest.mark.long
def test_both_sides_and_a_newcomer_are_told_of_a_split(two: Two, member) -> None:  # noqa: F811
    ska, dune, cta = two.ska, two.dune, member("cta")
    joining = ask_to_join(ska, cta)
    second, both = known(ska).document(known(ska).anchor.version), [root(ska), root(dune)]
    losing = after(second, listed("cta", root(cta)), listed("km3"), by=both)
    winning = after(second, listed("lsst"), by=both)
    longer = [winning, after(winning, by=both)]
    with writing(ska.engine) as connection:  # one transaction, so that cta sees both lines at once
        documents.learn(connection, [losing])
        documents.learn(connection, longer)
    bring(dune, [*longer, losing])
    assert joining.ended() == 1
    assert "ask for a new invitation" in joining.said()

    assert "follows version 3, which admits cta and admits km3" in reports(ska)
    assert "follows version 4, which admits lsst" in reports(dune)
    shown = dune.says("charter", "show")
    assert "cta: admitted only on another line" in shown
    assert "has left" not in shown
    assert [entry["name"] for entry in charter(dune)["organisations"] if entry["on_other_line"]] == ["cta", "km3"]

    cta.says("join", ska.invitation(), *cta.described)
    assert "other-charter" not in reports(cta)
    bring(cta, [after(longer[-1], by=both)])
    assert "Members on that line refuse cta" in reports(cta)
    serve(dune)
    dune.says("join", dune.invitation())
    assert "other-charter" not in reports(dune), "an invitation also settles a line that loses"


@pytest.mark.long
def test_a_leave_that_fails_keeps_the_triggers_or_says_that_they_are_gone(two: Two) -> None:
    ska, dune = two.ska, two.dune
    impatient = (
        "from nsync.federation import key_rotation; key_rotation.ANSWER_S_MAX = 0;"
        " import runpy; runpy.run_module('nsync', run_name='__main__')"
    )
    failed = nodes.run([sys.executable, "-c", impatient, "leave", "--yes"], ska.environment())
    assert "not left yet: dune" in failed.stderr
    assert "not-captured" not in reports(ska)

    serve(dune)
    assert "its triggers are removed" in dune.says("leave", "--yes", "--export", str(dune.home / "to_sign.json"))
    assert "unfinished 'nsync leave'" in reports(dune)
