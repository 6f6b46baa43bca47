"""Tests that a federation which redacts shows the same as one that does not, except that a redacted
value is never shown again and is in no table (R5.10). The oracle is
`tests.models.reference.redaction`."""

from __future__ import annotations

import random
import sqlite3
from contextlib import closing

import pytest

from nsync import Namespace
from nsync.core.charter import amendments, open_orders, requests
from nsync.core.charter.charter import redactions_in
from nsync.core.charter.redactions import FIELD, Order, Redaction
from nsync.core.log.segment import body_hash
from nsync.core.namespace import blanks, runs
from nsync.core.namespace.keys import Attribute, Did, Identity
from nsync.core.namespace.ops import ACKNOWLEDGE, Assert, Retract, encode_op, encode_revoke
from nsync.core.namespace.sheets import encode_sheet, make_sheet
from nsync.errors import ConfigError
from nsync.federation.signing import Signing, check_competing
from nsync.instance.dialogue import Dialogue
from nsync.signing import verify
from nsync.store.catalogue import run_index
from nsync.store.logs import damage
from nsync.store.redaction import blanking, old_values, orders
from tests.models.reference import redaction as reference
from tests.models.reference.world import History
from tests.support.charters import listed, signed
from tests.support.fixed_keys import ROOTS
from tests.support.plugins.repetitions import seeds
from tests.support.stores.database import contents
from tests.support.stores.outcomes import by_the_rules
from tests.support.stores.redacting import D1, D2, SCOPE, RedactingFederation

pytestmark = pytest.mark.quick


KEY, DOCUMENT = "json.contact", "opendata_meta"
FILES = [Did(SCOPE, f"f{number}") for number in range(runs.STATEMENTS_MIN)]


def retract(member, key):
    member.publish(encode_op([Retract(key)]))


def revoke(home):
    with home.writing() as tx:
        revocations = [encode_revoke(given.revoke) for given in tx.grants_of("atlas")]
    home.publish(*revocations, ACKNOWLEDGE)


def add_files(home):
    columns = {"bytes": [1] * len(FILES), "adler32": [bytes(4)] * len(FILES)}
    home.publish(encode_sheet(make_sheet(SCOPE, [], [], [file.name for file in FILES], columns)))


def state_in_a_run(member):
    values = {file.name: f'"{member.federation.new_mark()}"' for file in FILES}
    member.publish(*(op for _, op in runs.ops_of_run(runs.RunTopic(SCOPE, KEY), values)))


def shown(member, did, field):
    with member.writing() as tx:
        return tx.catalogue.entries([did])[did].stated().get(field)


def damaged(member):
    assert damage.check(member.engine, member.log.charter, verify, lambda *_: None) == []
    with member.writing() as tx:
        return damage.list_damage(tx.connection, tx.charter)


def competitor(known):
    """Returns another next version, which has a majority."""
    (entry,) = (entry for entry in known.current_document().body["organisations"] if entry["name"] == "cms")
    version = amendments.charter_with(known, [{**entry, "dois": [f"10.1234/{len(known)}."]}])
    return signed(version, [ROOTS["cms"], ROOTS["belle2"]])


def corrected(federation, did=D1, field=KEY, is_large=False):
    """Lets atlas state a value and replace it. Returns the mark of the old one."""
    mark = federation.atlas.state(did, field, is_large)
    federation.atlas.state(did, field)
    return mark


# ---- random histories


class Play:
    """Lets two instances of the home and a grantee write, miss news, and go back to backups."""

    def __init__(self, federation, seed):
        self.federation, self.rng = federation, random.Random(seed)
        self.homes = [federation.atlas, federation.member("atlas-b")]
        self.writers = [*self.homes, federation.cms]
        self.away = federation.member("belle2", in_groups=True)
        self.marks_of = {}
        """The marks that the reference has called old when each order was made."""
        self.newest = federation.atlas.known
        add_files(federation.atlas)
        for member in (*self.writers, self.away):
            assert member.pull(federation.atlas) == []
            member.save()

    def step(self):
        rng, federation = self.rng, self.federation
        member, home = rng.choice(self.writers), rng.choice(self.homes)
        did, field = rng.choice([D1, D1, D2, FILES[0]]), rng.choice([KEY, DOCUMENT])
        acts = [
            (8, lambda: member.state(did, field)),
            (3, lambda: member.state(did, field, is_large=True)),
            (3, lambda: state_in_a_run(member)),
            (3, lambda: retract(member, rng.choice([Attribute(did, field), Attribute(did, field), D2]))),
            (1, lambda: home.publish(encode_op([Assert(D2, Identity("D"))]))),
            (1, lambda: rng.choice([lambda: revoke(home), lambda: federation.grant("meta", "publish", "remove")])()),
            (4, lambda: self.redact(home, rng.choice([[did], [D1, D2], FILES]))),
            (1, member.save),
            (1, member.restore),
            (2, lambda: self.away.learn(self.newest)),
            (8, lambda: self.pull(rng.choice([*self.writers, self.away]), member)),
        ]
        (act,) = rng.choices([act for _, act in acts], [weight for weight, _ in acts])
        act()

    def pull(self, member, other):
        assert member.pull(other) == []

    def redact(self, home, dids):
        cms = self.federation.cms
        home.learn(self.newest)
        self.pull(home, cms)
        before, order = home.known, home.order(*dids)
        marks = reference.old_marks(home.history(), dids)
        if not order.redactions:
            assert not marks & home.marks()
            return
        self.federation.approve(order, home)
        self.marks_of[order] = marks
        if self.rng.random() < 0.3:
            home.learn([competitor(before)])
            assert open_orders.waiting(home.known) == [order]
            assert damaged(home) == []
            self.federation.approve(order, home)
        self.newest = home.known

    def check(self, member):
        known = member.known
        in_effect = (known.document(version).order for version in known.charter_chain())
        redacted = set().union(*(self.marks_of[order] for order in in_effect if order is not None))
        history = member.history()
        outcome = contents(member.engine, history.charter)["outcome"]
        assert outcome.shown == reference.shown_after(history, redacted)
        # Two redacted values are equal, so they have no conflict any more.
        reports = by_the_rules(history).reports
        assert all(set(its) <= set(reports.get(fact, ())) for fact, its in outcome.reports.items())
        stated = reference.marks_in([node.ops for node in history.nodes.values()])
        assert not member.marks() & redacted
        assert member.marks() >= stated - redacted


@pytest.mark.parametrize("seed", seeds(1, 120))
def test_a_federation_that_redacts_differs_only_in_the_redacted_values(seed):
    with RedactingFederation() as federation:
        play = Play(federation, seed)
        for number in range(40):
            play.step()
            if number % 8 == 7:
                for member in (*play.writers, play.away):
                    play.check(member)
        # A relay that has kept all values brings what only a lost database had.
        federation.atlas.learn(play.newest)
        assert federation.atlas.receive([segment.frame for segment in federation.signed.values()]) == []
        play.redact(federation.atlas, [D1, D2, *FILES])
        assert play.marks_of
        late = [federation.member("belle2", in_groups) for in_groups in (False, True)]
        everything = History(play.newest.charter(), federation.signed.values())
        for member in (*play.writers, play.away, *late):
            play.pull(member, federation.atlas)
            assert member.history().nodes.keys() == everything.nodes.keys()
            play.check(member)
            assert damaged(member) == []
        with federation.cms.writing() as tx:
            tx.rebuild()
        play.check(federation.cms)


# ---- single cases


def test_a_member_that_lacks_the_correction_shows_the_value_no_longer():
    with RedactingFederation() as federation:
        atlas, away = federation.atlas, federation.member("belle2")
        add_files(atlas)
        atlas.state(D1, DOCUMENT, is_large=True)
        state_in_a_run(atlas)
        away.pull(atlas)
        old = away.marks()
        atlas.state(D1, DOCUMENT)
        state_in_a_run(atlas)
        federation.approve(atlas.order(D1, *FILES))
        away.learn(atlas.known)
        assert len(old) == 1 + len(FILES)
        assert away.marks() == set()
        assert (shown(away, D1, DOCUMENT), shown(away, FILES[0], KEY)) == ("{}", "{}")


def test_a_value_from_before_a_file_left_is_removed_after_it_is_packed_again(monkeypatch):
    monkeypatch.setattr(run_index, "BLOCK_FILES", 2)
    with RedactingFederation() as federation:
        atlas, cms = federation.atlas, federation.cms
        add_files(atlas)
        state_in_a_run(atlas)
        atlas.publish(*(encode_op([Retract(Attribute(file, KEY)), Retract(file)]) for file in FILES))
        add_files(atlas)
        with atlas.writing() as tx:
            assert tx.catalogue.names.packed(FILES).keys() == set(FILES)
        assert len(atlas.marks()) == len(FILES)
        federation.approve(atlas.order(*FILES))
        late = federation.member("belle2", in_groups=True)
        assert late.pull(atlas) == []
        assert atlas.marks() == cms.marks() == late.marks() == set()


def test_a_program_carries_an_order_out_when_it_opens_its_database(tmp_path):
    with RedactingFederation() as federation:
        atlas, before = federation.atlas, federation.atlas.known.charter()
        mark = atlas.state(D1, DOCUMENT)
        retract(atlas, Attribute(D1, DOCUMENT))
        federation.approve(atlas.order(D1))
        path = tmp_path / "program.db"
        with Namespace.open(f"sqlite:///{path}", before) as program:
            program.log.receive([segment.frame for segment in federation.signed.values()], "peer")
            program.pull(program)
        Namespace.open(f"sqlite:///{path}", atlas.known.charter()).close()
        with closing(sqlite3.connect(path)) as database:
            dump = "".join(database.iterdump()).upper()
        assert all(
            form not in dump for form in (mark, mark.encode().hex().upper(), mark.lower().encode().hex().upper())
        )


def test_the_search_index_of_sqlite_loses_the_words_of_a_value():
    with RedactingFederation() as federation:
        atlas = federation.atlas
        atlas.publish(encode_op([Assert(Attribute(D1, DOCUMENT), '{"title":"zq7person"}')]))
        atlas.state(D1, DOCUMENT)
        federation.approve(atlas.order(D1))
        with atlas.engine.connect() as connection:
            assert "zq7person" not in repr(connection.exec_driver_sql("SELECT block FROM nsync_words_data").all())


def forged(federation, mark, body=None):
    """Returns an order for the op that has `mark`, whatever its effect is."""
    (segment,) = (one for one in federation.signed.values() if mark in reference.marks_in(one.ops))
    first, masks = segment.header.first, {segment.header.first: 1}
    body = body or body_hash(blanks.blanked(segment.ops, first, masks))
    return Order("atlas", 1, (Redaction.of(segment.hash, first, masks, body),))


def refusal(voter, order):
    try:
        voter.vote(order)
    except ConfigError as error:
        return str(error)
    return "it is signed"


def test_a_voter_refuses_an_order_that_blanks_a_value_which_is_shown():
    with RedactingFederation() as federation:
        atlas, cms = federation.atlas, federation.cms
        concurrent, newest = cms.state(D1, KEY), atlas.state(D1, KEY)
        part = atlas.state(D1, DOCUMENT, is_large=True)
        cms.pull(atlas)
        for mark in (newest, concurrent, part):
            assert "is no old value of atlas" in refusal(cms, forged(federation, mark))
        with cms.writing() as tx:
            assert list(old_values.concurrent(tx.catalogue, [D1])) == [Attribute(D1, KEY)]


def test_a_value_stays_that_readers_get_in_place_of_a_grantees():
    with RedactingFederation() as federation:
        atlas, cms = federation.atlas, federation.cms
        revoke(atlas)
        federation.grant("meta")
        atlas.state(D1, "json.title")
        cms.pull(atlas)
        cms.state(D1, "json.title")
        atlas.pull(cms)
        assert atlas.order(D1).redactions == ()


def test_a_voter_refuses_what_its_own_logs_do_not_prove():
    with RedactingFederation() as federation:
        atlas, cms = federation.atlas, federation.cms
        mark = corrected(federation)
        right = forged(federation, mark)
        assert "not applied here" in refusal(cms, right)
        cms.pull(atlas)
        assert "is no old value of cms" in refusal(cms, right._replace(home="cms"))
        assert "more than the old values" in refusal(cms, forged(federation, mark, body=bytes(16)))
        assert refusal(cms, right) == "it is signed"
        assert open_orders.waiting(cms.known) == [], "its home has not signed it"


def test_a_second_order_for_a_segment_includes_the_first():
    with RedactingFederation() as federation:
        atlas, marks = federation.atlas, [federation.new_mark(), federation.new_mark()]
        atlas.publish(encode_op([Assert(Attribute(did, KEY), f'"{mark}"') for did, mark in zip((D1, D2), marks)]))
        atlas.publish(encode_op([Retract(Attribute(did, KEY)) for did in (D1, D2)]))
        concurrent = atlas.order(D2)
        federation.approve(atlas.order(D1))
        assert atlas.marks() == {marks[1]}
        assert "came first" in refusal(atlas, concurrent)
        federation.approve(atlas.order(D2))
        late = federation.member("belle2")
        assert late.pull(atlas) == []
        assert late.marks() == atlas.marks() == set()


def test_a_second_order_is_carried_out_although_it_leaves_the_same_ops_as_the_first():
    with RedactingFederation() as federation:
        atlas = federation.atlas
        for _ in range(2):
            atlas.state(D1, KEY)
            retract(atlas, Attribute(D1, KEY))
            federation.approve(atlas.order(D1))
        assert atlas.marks() == federation.cms.marks() == set()


def test_a_relay_can_change_nothing_else_of_a_redacted_segment():
    with RedactingFederation() as federation:
        atlas, mark, staying = federation.atlas, federation.new_mark(), federation.new_mark()
        atlas.publish(encode_op([Assert(Attribute(D1, KEY), f'"{mark}"'), Assert(Attribute(D2, KEY), f'"{staying}"')]))
        *before, original = (segment.frame for segment in federation.signed.values())
        retract(atlas, Attribute(D1, KEY))
        federation.approve(atlas.order(D1))
        late = federation.member("belle2")
        late.learn(atlas.known)
        assert late.receive(before) == []
        *_, redacted, _ = late.lacking(atlas)
        for frame in (original, redacted):
            for old, new in ((staying.encode(), b"MARK9X"), (b"\xa2d1", b"\xa2d9"), (b"contact", b"cantact")):
                assert len(late.receive([frame.replace(old, new, 1)])) == 1
        assert late.receive([original]) == []
        assert late.marks() == {staying}


def test_an_order_that_does_not_fit_changes_nothing_and_is_not_reported_as_done():
    with RedactingFederation() as federation:
        atlas, mark = federation.atlas, corrected(federation)
        unchecked = open_orders.version_with(atlas.known, forged(federation, mark, body=bytes(16)))
        atlas.learn([signed(unchecked, ROOTS.values())])
        assert mark in atlas.marks()
        assert damaged(atlas) == []
        with atlas.writing() as tx:
            assert blanking.reported(tx.connection, tx.branches) == ""
            assert not blanking.is_due(tx.connection, tx.charter)


def test_a_damaged_segment_comes_again_without_its_value():
    with RedactingFederation() as federation:
        atlas, away, mark = federation.atlas, federation.member("belle2"), corrected(federation)
        away.pull(atlas)
        with away.writing() as tx:
            tx.connection.exec_driver_sql(
                "UPDATE nsync_op SET raw = CAST(raw || x'00' AS BLOB) WHERE instr(raw, ?)", (mark.encode(),)
            )
        federation.approve(atlas.order(D1))
        away.learn(atlas.known)
        with away.writing() as tx:
            assert blanking.reported(tx.connection, tx.branches) == ""
        assert away.pull(atlas) == []
        assert mark not in away.marks()
        with away.writing() as tx:
            assert blanking.reported(tx.connection, tx.branches) == redactions_in(tx.charter).digest.hex()


def test_a_redaction_gives_way_to_a_change_of_the_members_and_is_approved_again():
    with RedactingFederation() as federation:
        atlas, cms, mark = federation.atlas, federation.cms, corrected(federation)
        order, before = atlas.order(D1), atlas.known
        atlas.vote(order)
        admission = amendments.charter_with(before, [listed("dune")])
        check_competing(atlas.known, [admission], "atlas", Signing(), Dialogue())

        federation.approve(order)
        atlas.learn([signed(admission, [ROOTS["atlas"], ROOTS["belle2"]])])
        assert atlas.known.member("dune") is not None
        assert damaged(atlas) == []
        late = federation.member("belle2")
        assert "not those that its header signs" in late.pull(atlas)[0]

        (request,) = requests.waiting(atlas.known)
        assert (request.order, request.proposers) == (order, [])
        atlas.learn([signed(request.document, ROOTS.values())])
        assert late.pull(atlas) == cms.pull(atlas) == []
        assert mark not in late.marks() | cms.marks()
        assert requests.waiting(atlas.known) == []


def test_no_other_request_carries_an_order_along():
    with RedactingFederation() as federation:
        atlas, mark = federation.atlas, corrected(federation)
        admission = amendments.charter_with(atlas.known, [listed("dune")])
        admission.body[FIELD] = forged(federation, mark).plain()
        atlas.learn([signed(admission, [ROOTS["cms"]])])
        (request,) = requests.waiting(atlas.known)
        assert "a version of the charter of its own" in request.obstacle


@pytest.mark.parametrize("value", [1, [], {"home": "atlas", "number": 1, "segments": [{"segment": "00"}]}])
def test_a_charter_with_a_malformed_order_is_valid_as_at_older_nodes(value):
    with RedactingFederation() as federation:
        version = amendments.charter_with(federation.atlas.known, [])
        version.body[FIELD] = value
        federation.atlas.learn([signed(version, ROOTS.values())])
        charter = federation.atlas.known.charter()
        assert (charter.version, redactions_in(charter).in_effect) == (2, {})


def test_a_full_charter_refuses_redactions_and_admits_members(monkeypatch):
    with RedactingFederation() as federation:
        atlas = federation.atlas
        for _ in range(20):
            atlas.state(D1, KEY)
        federation.approve(atlas.order(D1))
        corrected(federation)
        monkeypatch.setattr(open_orders, "ORDERS_BYTES_MAX", 2500)
        assert "the charter is full" in refusal(atlas, atlas.order(D1))
        redactions, admission = atlas.known.redactions(), amendments.charter_with(atlas.known, [listed("dune")])
        requests.check_version(atlas.known, admission)
        atlas.learn([signed(admission, ROOTS.values())])
        assert FIELD not in atlas.known.current_document().body
        assert atlas.known.redactions().in_effect == redactions.in_effect


def test_orders_without_votes_leave_room_for_other_proposals(monkeypatch):
    monkeypatch.setattr("nsync.core.charter.known_documents.PROPOSALS_MAX", 2)
    monkeypatch.setattr(open_orders, "WAITING_MAX", 2)
    with RedactingFederation() as federation:
        atlas = federation.atlas
        for _ in range(2):
            corrected(federation)
            atlas.vote(newest := atlas.order(D1))
        assert open_orders.waiting(atlas.known) == [newest]
        corrected(federation)
        assert "without a vote" in refusal(atlas, atlas.order(D1))
        atlas.learn([signed(amendments.charter_with(atlas.known, [listed("dune")]), [ROOTS["atlas"]])])
        assert requests.to_sign(atlas.known, requests.waiting(atlas.known), ["atlas", "dune"], None).order is None


def test_a_home_that_has_cancelled_too_often_goes_on_after_a_vote(monkeypatch):
    monkeypatch.setattr(open_orders, "WAITING_MAX", 1)
    with RedactingFederation() as federation:
        atlas, mark = federation.atlas, corrected(federation)
        atlas.vote(atlas.order(D1))
        atlas.vote(cancellation := open_orders.next_order(atlas.known, "atlas", ()))
        assert "without a vote" in refusal(atlas, atlas.order(D1))
        assert open_orders.waiting(atlas.known) == [cancellation]
        federation.approve(cancellation)
        assert (open_orders.waiting(atlas.known), mark in atlas.marks()) == ([], True)
        federation.approve(atlas.order(D1))
        assert mark not in atlas.marks()


def overtake(federation, order):
    """Gives an order a majority, and lets its version lose."""
    before = federation.atlas.known
    federation.approve(order)
    federation.atlas.learn([competitor(before)])


def test_an_order_counts_once_and_all_its_copies_have_a_second_limit(monkeypatch):
    with RedactingFederation() as federation:
        atlas = federation.atlas
        for _ in range(60):
            atlas.state(D1, KEY)
        order = atlas.order(D1)
        needed = open_orders.room_for(atlas.known, open_orders.version_with(atlas.known, order)).needed
        monkeypatch.setattr(open_orders, "ORDERS_BYTES_MAX", needed + 200)
        monkeypatch.setattr(open_orders, "STORED_BYTES_MAX", 2 * needed)
        assert "the charter is full" in refusal(atlas, order), "it could not be signed again"

        monkeypatch.setattr(open_orders, "STORED_BYTES_MAX", 4 * needed)
        atlas.vote(order)
        atlas.vote(open_orders.next_order(atlas.known, "atlas", ()))
        overtake(federation, order := atlas.order(D1))
        federation.approve(order)
        assert open_orders.waiting(atlas.known) == []
        corrected(federation)
        with pytest.raises(ConfigError, match="the charter is full"):
            atlas.vote(atlas.order(D1))


def test_a_new_order_repeats_one_that_had_a_majority_and_only_late_votes_are_reported():
    with RedactingFederation() as federation:
        atlas, first = federation.atlas, corrected(federation)
        overtake(federation, lost := atlas.order(D1))
        assert open_orders.cancellable(atlas.known, "atlas") is None
        second = atlas.state(D2, KEY)
        atlas.state(D2, KEY)
        with atlas.writing() as tx:
            both = orders.redactions_of(tx.catalogue, list(old_values.of(tx.catalogue, [D2])), [lost])
        federation.approve(open_orders.next_order(atlas.known, "atlas", both))
        assert open_orders.waiting(atlas.known) == open_orders.completed_late(atlas.known, "atlas") == []
        late = federation.member("belle2")
        assert late.pull(atlas) == []
        assert not {first, second} & late.marks()


def test_a_key_takes_the_parts_of_its_large_values_and_no_others():
    with RedactingFederation() as federation:
        atlas = federation.atlas
        chosen, other = atlas.state(D1, KEY, is_large=True), atlas.state(D1, DOCUMENT, is_large=True)
        for field in (KEY, DOCUMENT):
            atlas.state(D1, field, is_large=True)
        with atlas.writing() as tx:
            (values,) = old_values.by_field(old_values.of(tx.catalogue, [D1]), [Attribute(D1, KEY)]).values()
            redactions = orders.redactions_of(tx.catalogue, values)
        federation.approve(Order("atlas", 1, redactions))
        assert {chosen, other} & atlas.marks() == {other}
