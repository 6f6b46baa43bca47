"""Tests of the reference implementation with histories of several authors: every order gives the
same state, and a catalogue that is updated is equal to one that is computed anew."""

from __future__ import annotations

import random
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment
from tests.property.histories import COLLECTION_HISTORIES, HISTORIES
from tests.property.obvious import ObviousRules
from tests.support.stores.database import reference_contents
from tests.support.stores.reference_writers import everything, in_order, play


@given(HISTORIES | COLLECTION_HISTORIES, st.randoms(use_true_random=False))
def test_any_causal_order_gives_one_state(history: Any, rng: random.Random) -> None:
    segments = everything(play(history))
    one, other = in_order(segments, rng), in_order(segments, rng)
    assert one.state.heads == other.state.heads
    assert reference_contents(one.state) == reference_contents(other.state)


@given(HISTORIES | COLLECTION_HISTORIES)
def test_incremental_catalogue_equals_recomputed(history: Any) -> None:
    for writer in play(history).values():
        catalogue, conflicts = writer.state.recomputed()
        assert writer.state.catalogue == catalogue
        assert writer.state.conflicts == conflicts


@given(COLLECTION_HISTORIES)
def test_attachments_show_by_the_text_of_the_rules(history: Any) -> None:
    for writer in play(history).values():
        assert {fact for fact in writer.state.catalogue if isinstance(fact, Attachment)} == ObviousRules(
            writer.state
        ).attachments()


@given(COLLECTION_HISTORIES)
def test_names_are_borne_by_the_text_of_the_rules(history: Any) -> None:
    for writer in play(history).values():
        shown = [(fact, entry) for fact, entry in writer.state.catalogue.items() if isinstance(entry, DidEntry)]
        obvious = ObviousRules(writer.state)
        assert {entry.doi.upper(): fact for fact, entry in shown if entry.doi is not None} == obvious.names(fields.DOI)
        assert {entry.record: fact for fact, entry in shown if entry.record is not None} == obvious.names(fields.RECORD)
