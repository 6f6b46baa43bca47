"""Tests any values that Rucio accepts, and any later edits at both sides, against Rucio's own
functions: the home's rows stay, each value is equal or listed, a peer's keys survive, and `status`
says "complete" exactly if that is so."""

from __future__ import annotations

from contextlib import suppress

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from rucio.core import replica, rse
from rucio.core.did_meta_plugins.json_meta import JSONDidMeta
from rucio.db.sqla.constants import ReplicaState
from sqlalchemy.exc import DBAPIError

from nsync.core.namespace.keys import Did
from nsync.store.withheld import field_name
from tests.support.bridge.curating import (
    PUBLIC,
    authors,
    can_read,
    columns_of,
    delete_meta,
    exactly,
    files_of,
    key,
    keys_of,
    record_of,
    says,
    set_meta,
    set_open_data,
    settle_and_compare,
    withheld_at,
)
from tests.support.databases.instances import REFUSALS, everything
from tests.support.plugins.repetitions import times

pytestmark = pytest.mark.postgres

D, FILE, OUTSIDE = Did("atlas.private", "d"), Did("atlas.private", "f"), Did("elsewhere", "f")
COLUMNS = ("campaign", "project", "version", "run_number", "task_id")
OWN = "of cms: "
"""Begins the keys that only users of the peer set."""

texts = st.text(max_size=8) | st.sampled_from(["", " ", "mc23\n", "a\tb", "\u2028", "ü" * 50, "x" * 51])
numbers = st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.sampled_from([1, 1.0, 10**20 + 1, 1e20])


def nest(depth, value):
    return value if depth == 0 else nest(depth - 1, [value])


plain = st.recursive(
    st.none() | st.booleans() | numbers | texts,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(texts, inner, max_size=3),
    max_leaves=5,
)
values = st.one_of(
    plain,
    st.builds(nest, st.sampled_from([31, 32, 33, 200, 201]), st.just(0)),
    st.builds(authors, st.sampled_from([800, 900, 9000, 15_000])),
)
names = st.sampled_from(["a", "b", "a\tb", "", "j" * 255, "k" * 256, "ü/ ."])
dids = st.sampled_from([D, FILE])
columns = st.tuples(st.sampled_from(COLUMNS[:3]), st.none() | texts) | st.tuples(
    st.sampled_from(COLUMNS[3:]), st.none() | st.integers(-(2**31), 2**31)
)
of_the_home = st.one_of(
    st.tuples(st.just("set"), dids, columns | st.tuples(names, values)),
    st.tuples(st.just("set"), dids, st.tuples(names, values)),
    st.tuples(st.just("delete"), dids, names),
    st.tuples(st.just("keys"), dids, st.sampled_from([3, 999, 1001])),
    st.tuples(st.just("document"), st.just(D), st.dictionaries(names, values, max_size=2)),
    st.tuples(st.just("outside"), st.just(OUTSIDE), st.booleans()),
    st.tuples(st.just("replica"), st.just(FILE), st.sampled_from([ReplicaState.BAD, ReplicaState.AVAILABLE])),
)
of_the_peer = st.one_of(
    st.tuples(st.just("note"), dids, st.tuples(names, plain)),
    st.tuples(st.just("edit"), dids, st.tuples(st.sampled_from(["a", "b", "project"]), st.just("edited"))),
)
rounds = st.lists(st.lists(of_the_home | of_the_peer, min_size=1, max_size=4), min_size=2, max_size=4)


def do(atlas, cms, what, did, given):
    """Does one edit, unless Rucio refuses it."""
    with suppress(*REFUSALS, DBAPIError):
        if what == "set":
            set_meta(atlas, did, dict([given]))
        elif what == "delete":
            delete_meta(atlas, did, given)
        elif what == "keys":
            with atlas.session() as session:
                JSONDidMeta().set_metadata_bulk(
                    **key(did), metadata={f"n{n}": n for n in range(given)}, session=session
                )
        elif what == "document":
            set_open_data(atlas, did, meta=given)
        elif what == "outside":
            atlas.set_open(*D[1:], True)
            with suppress(*REFUSALS):
                (atlas.attach if given else atlas.detach)(*D[1:], [did[1:]])
            atlas.set_open(*D[1:], False)
        elif what == "replica":
            with atlas.session() as session:
                at = {**key(did), "rse_id": rse.get_rse_id("DISK", session=session), "state": given}
                replica.update_replicas_states([at], session=session)
        else:
            set_meta(cms, did, {f"{OWN}{given[0]}" if what == "note" else given[0]: given[1]})


def shown_by(at):
    """Returns each value that Rucio shows, by DID and field."""
    found = {(D, "opendata_meta"): record_of(at, D)["meta"] or None}
    for did in (D, FILE):
        found.update({(did, name): value for name, value in columns_of(at, did).items() if name in COLUMNS})
        found.update({(did, f"json.{name}"): [value] for name, value in keys_of(at, did).items()})
    return {place: exactly(value) for place, value in found.items() if value is not None}


def rucio_rows(at):
    return {table: rows for table, rows in everything(at).items() if not table.startswith("nsync_")}


def check_history(pair, history):
    atlas, cms = pair
    atlas.add_scope(OUTSIDE.scope)
    for did in (FILE, OUTSIDE):
        atlas.add_files(did.scope, [did.name])
    atlas.add_did(*D[1:])
    atlas.attach(*D[1:], [FILE[1:]])
    atlas.set_open(*D[1:], False)
    atlas.add_open_data(*D[1:])
    set_open_data(atlas, D, state=PUBLIC)
    edited, before = set(), {}
    for edits in history:
        for what, did, how in edits:
            do(atlas, cms, what, did, how)
            if what == "edit":
                edited.add((did, how[0] if how[0] in COLUMNS else f"json.{how[0]}"))
        rows, before = rucio_rows(atlas), shown_by(cms) if D.name in cms.names(D.scope) else {}
        settle_and_compare(pair)
        assert rucio_rows(atlas) == rows, "nsync has changed a row at the home"

        home, peer = shown_by(atlas), shown_by(cms)
        listed = {(one.did, one.field) for one in withheld_at(atlas)}
        for did, field in home.keys() | peer.keys() | before.keys():
            place = (did, field)
            if OWN in field or (did, field_name(field)) in listed:
                assert peer.get(place) == before.get(place), f"{place} has not stayed at the peer"
            elif place not in edited or peer.get(place) not in ('"edited"', '["edited"]'):
                assert peer.get(place) == home.get(place), f"{place} differs, and is not listed"
        assert all(did in files_of(cms, D) or (did, "") in listed for did in files_of(atlas, D))

        same_files = files_of(cms, D) == files_of(atlas, D) and all(can_read(at, FILE) for at in pair)
        is_complete = same_files and all(peer.get(place) == value for place, value in home.items())
        for at in pair:
            assert ("complete everywhere" in says(at, pair)) == is_complete, f"{same_files=} after {edits!s:.500}"


ALONE = {
    "odd values": [[("set", D, ("campaign", "mc23\n")), ("set", D, ("a\tb", 1))], [("set", D, ("project", "x"))]],
    "a large document": [[("document", D, {"a": authors(1000)})]],
    "long keys": [[("set", D, ("j" * 255, 1)), ("set", D, ("k" * 256, 1))]],
    "a long number": [[("set", FILE, ("a", 10**20 + 1))]],
    "too many keys": [[("set", D, ("project", "x")), ("keys", D, 1001)]],
    "a note": [[("set", D, ("a", 1))], [("note", D, ("a", 1))], [("set", D, ("campaign", "x"))]],
    "a file outside": [[("outside", OUTSIDE, True)], [("outside", OUTSIDE, False)]],
    "a bad replica": [[("set", D, ("a", 1))], [("replica", FILE, ReplicaState.BAD)]],
    "an edit": [[("set", FILE, ("a", 1))], [("edit", FILE, ("a", "edited"))], [("set", FILE, ("a", 2))]],
}
ALONE = {name: (history,) for name, history in ALONE.items()}
"""A history for each way in which nsync 0.2.0 broke the promises (tests/models/planted)."""


@pytest.mark.long
@pytest.mark.parametrize("history", [one for (one,) in ALONE.values()], ids=ALONE)
def test_a_known_history(history, prepared_pair, tmp_path):
    with prepared_pair.copied(tmp_path) as pair:
        check_history(pair, history)


@pytest.mark.long
def test_the_least_and_the_greatest_integer_of_a_column_arrive(prepared_pair, tmp_path):
    with prepared_pair.copied(tmp_path) as pair:
        check_history(pair, [[("set", D, ("run_number", -(2**31))), ("set", FILE, ("task_id", 2**31 - 1))]])
        assert columns_of(pair[1], D)["run_number"] == -(2**31)


@pytest.mark.timeout(3000)
@settings(
    max_examples=times(2, 150),
    phases=[Phase.generate, Phase.shrink][: times(1, 2)],
    suppress_health_check=list(HealthCheck),
)
@given(rounds)
def test_any_values_and_edits_keep_the_promises(prepared_pair, tmp_path, history):
    with prepared_pair.copied(tmp_path) as pair:
        check_history(pair, history)
