"""Tests with real commands and nodes that a minority's line of charters is not followed, also after
a restore, and that an invitation decides between lines (R5.1)."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Callable

import pytest

from nsync.core.charter.documents import Document
from nsync.core.charter.known_documents import KnownDocuments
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
        for path in () if with_files else self.ska.home.glob("nsync/nsync.key.*"):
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
        assert charter(at)["version"] == 2 and valid_keys(known(at).charter()) == two.keys
        said = reports(at)
        assert "other-charter" in said and "nsync join INVITATION" in said and key("false key").public.hex() in said

    exported = dune.home / "to_sign.json"
    dune.says("init", "--scope", "protodune.", "--export", str(exported))
    assert json.loads(exported.read_text())["to_sign"][0]["charter"]["version"] == 3
    assert key("false root").public.hex() not in exported.read_text()

    (dune.home / "nsync" / "root.key").unlink()  # it is offline
    dune.says("join", ska.invitation())
    assert "other-charter" not in reports(dune) and charter(dune)["version"] == 2

    two.restore_founder(with_files=True)
    bring(ska, false)
    serve(ska)
    assert charter(ska)["version"] == 2, "the anchor beside the key counts"

    two.restore_founder(with_files=False)
    bring(ska, false)
    assert charter(ska)["version"] == 4
    assert "dune has OTHER ROOT KEYS" in ska.says("join", dune.invitation(), "--yes")
    assert valid_keys(known(ska).charter()) == two.keys and "other-charter" not in reports(ska)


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
    assert charter(ska) == charter(dune) and "other-charter" not in reports(dune)

    hidden = listed("ska", key("false root"), dois=["10.5072/"])
    bring(ska, [after(known(ska).document(known(ska).anchor.version), listed("cta"), hidden, by=[root(dune)])])
    assert "CHANGES THE ROOT KEYS of ska" in ska.says("approve", "cta", "--export", str(ska.home / "to_sign.json"))
