"""Tests that a redaction does not change who has stated a value, or what follows (R5.10)."""

from __future__ import annotations

import pytest

from nsync.core.namespace import fields
from nsync.core.namespace.canonical_json import written
from nsync.core.namespace.keys import Attribute, Did
from nsync.core.namespace.ops import Assert, Retract
from nsync.rucio_bridge.status.cited_values import with_citations_as_before
from nsync.store.redaction.stated_values import StatedValues
from tests.support.bridge import foreign_links
from tests.support.bridge.curating import delete_meta, keep_private, keys_of, record_of, set_meta, set_open_data
from tests.support.bridge.redacting import with_order
from tests.support.bridge.restoring import adopt
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import settle
from tests.support.fixed_keys import charter_document

pytestmark = pytest.mark.postgres

D = Did("atlas.shared", "d")
ADDRESS = "zq7person"


@pytest.fixture
def both(pair):
    """Provides atlas with the record D, and cms, which may write it."""
    adopt(pair, charter_document())
    pair[0].publish_dataset(*D.names, files=1)
    settle(pair)
    return pair


def answer(at, field, value, document_key=None):
    """Returns the instances that have stated a value, and those of which that is unknown."""
    with at.bridge.database.reading() as tx:
        found = StatedValues(tx.catalogue, Attribute(D, field)).statements_of(written(value), document_key)
        return tuple([tx.charter.name_of(slot.dot.author) for slot in slots] for slots in found)


def test_the_answer_stays_the_same_and_is_unknown_where_the_value_never_came(both):
    atlas, cms = both
    large = {"contact": ADDRESS, "abstract": "y " * 700_000}  # its parts lie in several segments
    for at, document, value in ((atlas, large, ADDRESS), (cms, {"contact": ADDRESS}, [1e16, "y" * 70_000])):
        set_open_data(at, D, meta=document)
        set_meta(at, D, {"contact": value})
        settle(both)
    for value in ("unseen", "desk"):
        set_open_data(atlas, D, meta={"contact": value})
        set_meta(atlas, D, {"contact": value})
        atlas.work()
    expected = [
        (("json.contact", ADDRESS), ["atlas"]),
        (("json.contact", [10**16, "y" * 70_000]), ["cms"]),
        (("json.contact", "never"), []),
        ((fields.OPENDATA_META, {"contact": ADDRESS, "more": 1}, "contact"), ["atlas", "cms"]),
        ((fields.OPENDATA_META, {"contact": "unseen", "more": 1}, "contact"), ["atlas"]),
        ((fields.OPENDATA_META, {"abstract": ADDRESS}, "abstract"), []),
    ]
    assert [answer(atlas, *question) for question, _ in expected] == [(names, []) for _, names in expected]
    adopt(both, with_order(atlas, D))
    settle(both)
    assert [answer(atlas, *question) for question, _ in expected] == [(names, []) for _, names in expected]
    assert ADDRESS not in repr(atlas.query("SELECT raw FROM nsync_op"))
    assert answer(cms, "json.contact", ADDRESS) == (["atlas"], ["atlas"])
    assert answer(cms, "json.contact", "unseen") == ([], ["atlas"])


def test_an_equal_file_loses_a_value_that_was_redacted_while_its_member_was_away(prepared_postgresql, tmp_path):
    with prepared_postgresql.copied(tmp_path) as (atlas, cms, _):
        both, file = [atlas, cms], Did("atlas", "equal")
        adopt(both, charter_document())
        atlas.publish_dataset("atlas", "first", files=1)
        settle(both)
        for at in (cms, atlas):
            at.add_files(file.scope, [file.name], 1, "00000001")
        set_meta(cms, file, {"note": "local"})
        set_meta(atlas, file, {"contact": ADDRESS})
        foreign_links.make_public(atlas, foreign_links.collection(atlas, Did("atlas", "d"), [file]))
        settle(both)
        assert keys_of(cms, file) == {"note": "local", "contact": ADDRESS}
        delete_meta(atlas, file, "contact")
        atlas.work()
        adopt(both, with_order(atlas, file))
        settle(both)
        assert keys_of(cms, file) == {"note": "local"}


@pytest.mark.long
def test_a_member_that_has_parked_the_correction_loses_a_key_that_is_private_there(both):
    atlas, cms = both
    set_open_data(atlas, D, meta={"title": "t", "contact": ADDRESS})
    settle(both)
    keep_private(cms, "contact")
    cms.bridge.hide(D, cms.now_ms)
    set_open_data(atlas, D, meta={"title": "right"})
    settle(both)
    adopt(both, with_order(atlas, D))
    cms.bridge.unhide(D)
    settle(both)
    cms.bridge.retry_parked(cms.now_ms)
    assert record_of(cms, D)["meta"] == {"title": "right"}


@pytest.mark.parametrize("is_known", [True, False])
def test_a_home_takes_back_its_private_key_that_a_grantee_has_repeated_unless_that_is_unknown(both, is_known):
    atlas, cms = both
    for at, title in ((atlas, "Muosn"), (cms, "Muons")):
        set_open_data(at, D, meta={"title": title, "contact": ADDRESS})
        settle(both)
    adopt(both, with_order(atlas, D))
    if not is_known:  # as after a redaction by 0.8.0
        atlas.edit("DELETE FROM nsync_redacted")
    keep_private(atlas, "contact")
    settle(both)
    assert record_of(cms, D)["meta"] == {"title": "Muons", **({} if is_known else {"contact": ADDRESS})}


def test_a_returning_record_has_neither_a_grantees_redacted_citation_nor_a_blank_for_it(both):
    atlas, cms = both
    record = Did("atlas.private", "r")
    title = Attribute(record, "json.title")
    atlas.publish_dataset(*record.names, files=1)
    foreign_links.grant(atlas, "cms", record.scope, foreign_links.WRITE)
    for at, value in ((atlas, ADDRESS), (cms, "Mine")):
        set_meta(at, record, {"title": value})
        settle(both)
    withdraw(atlas, record)
    adopt(both, with_order(atlas, record))
    with atlas.bridge.database.reading() as tx:
        rows = tx.rows.read([record])
        returning = Assert(record, rows[record].identity)
        statements = with_citations_as_before(tx, [returning, Assert(title, '"Mine"')], rows, {})
    assert statements == [returning, Retract(title)]
