"""Tests that a program does not publish a value whose redaction its home has signed (R5.10)."""

from __future__ import annotations

import pytest

import nsync
from nsync import Namespace, NoEffect, NoEffectWarning
from nsync.core.charter import open_orders
from nsync.core.charter.redactions import Order
from tests.support.charters import signed
from tests.support.fixed_keys import KEYS, ROOTS
from tests.support.stores.redacting import D1, RedactingFederation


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
