"""Tests that a program does not publish a value whose redaction its home has signed (R5.10)."""

from __future__ import annotations

from itertools import count

import pytest

import nsync
from nsync import Namespace, NoEffect, NoEffectWarning
from nsync.common.clocks import wall_ms
from nsync.core.charter import open_orders
from nsync.core.charter.charter import author_id
from nsync.core.charter.documents import key_entry
from nsync.core.charter.redactions import Order
from nsync.core.log.segment import decode_frame
from nsync.library.packing import flattened, packed
from nsync.store import documents, restating
from tests.models.reference.redaction import marks_in
from tests.support.charters import key, signed
from tests.support.fixed_keys import AUTHOR, CHARTER, KEYS, ROOTS, manifest
from tests.support.stores.redacting import D1, D2, RedactingFederation

YEAR_MS = 365 * 86_400_000


def publish(member, *said, strict=True):
    Namespace(member.log, KEYS[member.name]).publish(*said, strict=strict)


@pytest.mark.parametrize("value", ["MARK1X", "MARK1X" + "y" * 70_000], ids=["small", "large"])
def test_a_grantee_cannot_publish_a_value_from_the_homes_signature_until_a_cancellation(value):
    with RedactingFederation() as federation:
        atlas, cms, again = federation.atlas, federation.cms, nsync.set_metadata(D1, "contact", value)
        publish(cms, again)
        atlas.pull(cms)
        publish(atlas, nsync.delete_metadata(D1, "contact"))
        atlas.vote(order := atlas.order(D1))
        cms.pull(atlas)
        with pytest.raises(NoEffect, match=r"contact.*redaction"):
            publish(cms, again)

        cancellation = open_orders.version_with(atlas.known, Order("atlas", order.number + 1, ()))
        atlas.learn([signed(cancellation, [ROOTS["atlas"]])])
        cms.pull(atlas)
        publish(cms, nsync.set_metadata(D1, "note", "first"), again)

        atlas.pull(cms)
        publish(atlas, nsync.delete_metadata(D1, "contact"))
        federation.approve(atlas.order(D1))
        with pytest.warns(NoEffectWarning, match=r"contact.*redaction"):
            publish(cms, again, nsync.set_metadata(D1, "note", "MARK2X"), strict=False)
        assert cms.marks() == {"MARK2X"}


def test_a_program_can_repeat_a_shown_value_whose_earlier_statement_is_redacted():
    with RedactingFederation() as federation:
        atlas, cms = federation.atlas, federation.cms
        for value in ("MARK1X", "MARK2X", "MARK1X"):
            publish(cms, nsync.set_metadata(D1, "contact", value))
        atlas.pull(cms)
        federation.approve(atlas.order(D1))
        publish(cms, nsync.set_metadata(D1, {"contact": "MARK1X", "note": "MARK3X"}))
        assert cms.marks() == {"MARK1X", "MARK3X"}


@pytest.mark.parametrize("abstract", ["y", "y" * 70_000], ids=["small", "large"])
def test_a_document_is_barred_for_a_key_that_its_correction_has_taken_out(abstract):
    def stating(**keys):
        return nsync.opendata(D1, meta={"abstract": abstract, **keys})

    with RedactingFederation() as federation:
        atlas, cms = federation.atlas, federation.cms
        publish(atlas, stating(contact="MARK1X"))
        publish(atlas, stating())
        cms.pull(atlas)
        order = atlas.order(D1)
        for sign in (atlas.vote, federation.approve):
            sign(order)
            with pytest.raises(NoEffect, match=r"opendata_meta.*redaction"):
                publish(atlas, stating(contact="MARK1X", title="new"))
        publish(cms, stating(contact="MARK2X"))
        assert cms.marks() == {"MARK2X"}


@pytest.mark.parametrize("value", ["MARK1X", "MARK1X" + "y" * 70_000], ids=["small", "large"])
def test_the_way_back_from_a_wrong_stamp_does_not_sign_a_barred_value_again(value):
    with RedactingFederation() as federation, pytest.MonkeyPatch.context() as patch:
        atlas, cms, next_key, now_ms = federation.atlas, federation.cms, key("next"), wall_ms()
        publish(atlas, nsync.set_metadata(D1, "contact", value))
        publish(atlas, nsync.delete_metadata(D1, "contact"))
        cms.pull(atlas)
        patch.setattr(federation, "clock", count(now_ms + YEAR_MS))
        said = [nsync.set_metadata(D1, "contact", value), nsync.set_metadata(D2, "a", "MARK2X")]
        cms.publish(*packed(flattened(said, "cms")))
        atlas.vote(atlas.order(D1))
        cms.learn(atlas.known)

        with cms.writing() as tx:
            way = restating.plan(tx, tx.charter.by_name("cms"), now_ms)
            old, new = (key_entry(CHARTER.federation, "cms", its) for its in (KEYS["cms"], next_key))
            keys = [{**old, "ends": [[end.seq, end.hash.hex()] for end in way.ends[AUTHOR["cms"]]]}, new]
            entry = {"name": "cms", "url": "http://127.0.0.1:1", "keys": keys}
            documents.learn(tx.connection, [manifest(CHARTER.federation, "cms", 2, [entry])])
            assert restating.restate(tx, way, documents.put_in_effect(tx.connection, "cms"), next_key, now_ms) == 1
        restated = cms.log.segments_after({author_id(next_key.public): ()}, 1 << 30)
        assert marks_in([decode_frame(stored.frame).ops for stored in restated]) == {"MARK2X"}
