"""Tests that a vote is for the one document that was put into words (R5.1)."""

# ruff: noqa: F811 - the fixture is imported

from __future__ import annotations

import json
import re

import pytest

from nsync import ConfigError, Namespace, TransportError
from nsync.common.clocks import wall_ms
from nsync.core.charter.invitation import Invitation
from nsync.federation.instance_files import InstanceFiles
from nsync.library import votes
from nsync.store import join_requests
from nsync.store.sql import named_values
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Transaction
from tests.support.charters import after, key, listed
from tests.support.federation_commands import root_of
from tests.support.fixed_keys import ROOTS
from tests.support.nodes import nsync
from tests.support.voting_members import NEW, bed  # noqa: F401 - a fixture

OLD_KEY, NEW_KEY = key("first try"), key("second try")
FIRST_TRY, SECOND_TRY = listed("dune", OLD_KEY, scopes=["dune.", "user."], dois=["10.9/"]), listed("dune", NEW_KEY)


def ask(site, entry, secret=b"secret"):
    request = json.dumps({"secret": secret.hex(), "organisation": entry, "url": "https://dune.invalid"})
    with writing(site.engine) as connection:
        if named_values.read(connection, "invitations") is None:
            join_requests.invite(connection, secret, wall_ms())
        join_requests.ask(connection, request.encode(), wall_ms())


def first(bed):
    return next(iter(bed.known(bed.cms)))


def commands(said):
    return [line.split() for line in re.findall("To approve: nsync (.*)", said)]


def test_a_name_that_fits_two_requests_signs_neither_and_an_id_signs_its_own(bed):
    ask(bed.cms, FIRST_TRY)
    bed.says(bed.cms, "approve", "dune")
    ask(bed.atlas, SECOND_TRY)
    listing = bed.says(bed.atlas, "approve")
    assert all(part in listing for part in (OLD_KEY.public.hex(), NEW_KEY.public.hex(), "user.", "10.9/"))
    before = bed.known(bed.atlas).digest
    refusal = bed.says(bed.atlas, "approve", "dune", code=1)
    assert bed.known(bed.atlas).digest == before
    assert commands(refusal) == commands(listing)

    rows = json.loads(bed.says(bed.atlas, "approve", "--json"))
    assert [row["proposal"] for row in rows] == [command[-1] for command in commands(listing)]
    assert [row["roots"] for row in rows] == [FIRST_TRY["roots"], SECOND_TRY["roots"]]
    ask(bed.cms, SECOND_TRY)
    assert "dune asks to join" in nsync(bed.cms, "status", "--json").stdout, "cms has signed only the other one"

    assert OLD_KEY.public.hex() not in bed.says(bed.atlas, *commands(listing)[1])
    assert "is in effect" in bed.says(bed.belle2, *commands(listing)[1])
    admitted = bed.known(bed.cms).member("dune")
    assert (admitted.roots, admitted.scopes) == ({NEW_KEY.public}, ("dune.",))


def test_a_request_cannot_be_replaced_after_it_was_listed(bed):
    ask(bed.atlas, SECOND_TRY)
    ask(bed.atlas, SECOND_TRY)
    listing = bed.says(bed.atlas, "approve")
    ask(bed.atlas, FIRST_TRY)
    assert "several requests for dune" in bed.says(bed.atlas, "approve", "dune", code=1)
    (command,) = commands(listing)
    bed.spread([after(first(bed), listed("cta"), by=ROOTS.values())])
    assert "or it has changed" in bed.says(bed.atlas, *command, code=1)


def test_a_name_alone_signs_nothing_that_comes_with_its_request(bed):
    bed.spread([after(first(bed), SECOND_TRY, listed("cta"), by=[ROOTS["cms"]], name="renamed")])
    refusal = bed.says(bed.atlas, "approve", "dune", "cta", code=1)
    assert 'set the field "name" to "renamed"' in refusal
    assert "is in effect" in bed.says(bed.atlas, *commands(refusal)[0])


def test_a_voter_learns_of_a_majority_also_if_no_heir_is_recorded(bed, tmp_path):
    assert "add --heir" in bed.roots(bed.cms, NEW.public.hex())
    bed.roots(bed.cms, bed.new)
    path = tmp_path / "to_sign.json"
    bed.says(bed.belle2, "approve", "atlas", "--export", path)
    offline = bed.says(bed.belle2, "charter", "sign", path, "--root", root_of(bed.belle2))
    for said in (offline, bed.says(bed.belle2, "approve"), bed.says(bed.belle2, "approve", "atlas")):
        assert "If it holds the new root keys of atlas, it has 2 of 3 votes, which is A MAJORITY" in said


def test_an_heir_with_an_offline_key_is_recorded_and_keeps_its_vote_when_it_is_expelled(bed):
    assert "its own heir" in bed.says(bed.cms, "charter", "roots", "cms", "--root", bed.new, "--heir", code=1)
    bed.says(bed.cms, "charter", "roots", "atlas", "--root", NEW.public.hex(), "--heir")
    bed.roots(bed.cms, bed.new)
    assert "cms would hold 2 of 3 votes" in bed.says(bed.belle2, "approve", "atlas")
    assert "taken over by its heir cms" in nsync(bed.cms, "charter", "show").stdout
    assert "cms KEEPS the vote of atlas" in bed.says(bed.belle2, "charter", "expel", "cms")
    assert "cms KEEPS the vote of atlas" in bed.says(bed.atlas, "approve")


def test_what_an_older_release_has_stored_stays_text_and_is_checked(bed):
    odd = "\x1b[31m\ncms wants to leave"
    requests = {"lab": [listed("lab", scopes=[f"lab.{odd}"]), f"https://{odd}"], "dune": [SECOND_TRY, "https://d"]}
    with writing(bed.atlas.engine) as connection:
        stored = {"invitation": {"until_ms": 1 << 50, "requests": requests}}
        named_values.write(connection, "invitations", json.dumps(stored).encode())
    bed.spread([after(first(bed), listed("cta", scopes=[f"cta.{odd}"]), by=[ROOTS["cms"]])])
    listing = bed.says(bed.atlas, "approve")
    assert [line.split()[0] for line in listing.splitlines() if line[0] != " "] == ["cta", "lab", "dune"]
    assert "\x1b" not in listing
    assert listing.count("cannot be approved") == 2
    for name, reason in (("lab", "should be https://HOST"), ("cta", "not allowed in a scope")):
        assert reason in bed.says(bed.atlas, "approve", name, code=1)
    assert "still needs" in bed.says(bed.atlas, "approve", "dune")


def test_a_program_is_told_at_once_that_its_prefix_is_malformed(bed, tmp_path):
    bed.atlas.serve()
    invitation = str(Invitation(bed.atlas.url, first(bed).hash, b"s" * 16, ()))
    with writing(bed.atlas.engine) as connection:
        join_requests.invite(connection, b"s" * 16, wall_ms())
    arguments = {"name": "lab", "url": "http://127.0.0.1:1", "wait": 0}
    with pytest.raises(ConfigError, match=r"has '\*', which is not allowed"):
        Namespace.join(tmp_path / "lab", invitation, scopes=["lab.*"], **arguments)
    with pytest.raises(TransportError, match="nsync approve lab"):
        Namespace.join(tmp_path / "lab", invitation, scopes=["lab."], **arguments)


def test_a_program_sees_each_proposal_and_signs_the_one_that_it_names(bed):
    bed.spread([after(first(bed), SECOND_TRY, by=[ROOTS["cms"]]), after(first(bed), FIRST_TRY, by=[ROOTS["belle2"]])])
    files = InstanceFiles(bed.atlas.home / "rucio.cfg", bed.atlas.home / "nsync.key")
    with writing(bed.atlas.engine) as connection:
        tx = Transaction(connection, bed.atlas.federation.charter)
        texts = votes.open_proposals(tx)
        (right,) = (id_ for id_, text in texts.items() if NEW_KEY.public.hex() in text)
        assert len(texts) == 2
        assert "cms would hold 1 of 4 votes" in texts[right]
        with pytest.raises(ConfigError, match="is not open"):
            votes.sign_proposal(tx, files, "atlas", "")
        votes.sign_proposal(tx, files, "atlas", right[:8])  # as older releases show it
    assert bed.known(bed.atlas).member("dune").roots == {NEW_KEY.public}
