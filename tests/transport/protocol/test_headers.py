"""Tests of the headers in which a node tells its release and its comparisons."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

import nsync
from nsync.core.log.heads import Head, PeerStatusReport, heads_digest
from nsync.transport.protocol.headers import (
    COUNT_MAX,
    STATUS_REPORT_BYTES_MAX,
    decode_status_report,
    decode_version,
    encode_status_report,
)

WORD = PeerStatusReport(bytes(range(16)), 1, 2, 3, (("cms:Straße", "no-replica"),))
TEXT = (
    '{"applied":"000102030405060708090a0b0c0d0e0f","pending":1,"uncompared":2,"incomplete":3,'
    '"examples":[["cms:Stra\\u00dfe","no-replica"]]}'
)
COUNTS = st.integers(0, COUNT_MAX)


def changed(**values: Any) -> str:
    return json.dumps({**json.loads(TEXT), **values})


def test_a_word_has_these_bytes() -> None:
    assert encode_status_report(WORD) == TEXT
    assert decode_status_report(TEXT) == WORD


def test_the_keys_of_a_newer_peer_are_ignored() -> None:
    assert decode_status_report(changed(later={"a": [1]})) == WORD


@given(COUNTS, COUNTS, COUNTS, st.lists(st.tuples(st.text(max_size=1300), st.sampled_from(["a-b", "a b"])), max_size=5))
def test_the_numbers_arrive_whatever_the_examples_are(a: int, b: int, c: int, examples: list[tuple[str, str]]) -> None:
    text = encode_status_report(PeerStatusReport(bytes(16), a, b, c, tuple(examples)))
    assert len(text) <= STATUS_REPORT_BYTES_MAX
    assert all(" " <= letter <= "~" for letter in text)
    word = decode_status_report(text)
    assert word is not None
    assert word[:4] == (bytes(16), a, b, c)
    assert all(did.isprintable() for did, _ in word.examples)


def test_only_the_example_that_does_not_fit_is_left_out() -> None:
    assert (
        decode_status_report(encode_status_report(WORD._replace(examples=(("cms:" + "ß" * 1000, "a"), *WORD.examples))))
        == WORD
    )


@pytest.mark.parametrize(
    "text",
    [
        *("", "null", "[]", "{}", TEXT[:-1], "[" * STATUS_REPORT_BYTES_MAX, TEXT.replace("\\u00df", "ß")),
        *(changed(applied=value) for value in ("00", "g" * 32, "0" * 32 + "\n", 5, None)),
        *(changed(pending=value) for value in (-1, True, 1.0, "1", None, COUNT_MAX + 1)),
        *(changed(examples=value) for value in ("ab", ["ab"], [["a"]], [[1, "b"]], [["a", "\x1b"]], [["a", "b"]] * 4)),
        changed(later="x" * STATUS_REPORT_BYTES_MAX),
    ],
    ids=lambda text: None if len(text) < 200 else "long",
)
def test_a_malformed_word_is_no_word(text: str) -> None:
    assert decode_status_report(text) is None


def test_no_control_character_reaches_a_terminal() -> None:
    word = decode_status_report(changed(examples=[["cms:\x1b[2J\x9b\u202e\ud800\n", "parked"]]))
    assert word is not None
    assert word.examples == ((r"cms:\x1b[2J\x9b\u202e\ud800\n", "parked"),)


@pytest.mark.parametrize("text", [nsync.__version__, "", "0.3.0", "1.0rc1+site.2"])
def test_a_release_is_read(text: str) -> None:
    assert decode_version(text) == text


@pytest.mark.parametrize("text", ["x", "0.3 \x1b[2J", "0.3.0\n", "٣", "1" * 65])
def test_what_is_no_release_is_unknown(text: str) -> None:
    assert decode_version(text) is None


def test_the_digest_of_heads_does_not_depend_on_their_order() -> None:
    a, b = Head(b"a" * 16, 7, b"h" * 16), Head(b"b" * 16, 9, b"i" * 16)
    assert heads_digest([a, b]) == heads_digest(iter((b, a))) != heads_digest([a, b._replace(seq=10)])
    assert len(heads_digest([])) == 16


def test_the_codes_of_parked_batches_travel_beside_what_released_nodes_read() -> None:
    word = WORD._replace(parked=(("cms 1-2", "why"),), parked_codes=(("cms 1-2", "error"),))
    assert decode_status_report(encode_status_report(word)) == word
    assert json.loads(encode_status_report(word))["parked"] == [["cms 1-2", "why"]]
    assert decode_status_report(changed(parked=[["cms 1-2", "why"]])) == word._replace(parked_codes=())
    assert decode_status_report(changed(parked_codes=[["cms 1-2", 5]])) is None


def test_a_full_report_has_the_code_of_the_callers_batch() -> None:
    names = tuple(f"site{number}" for number in range(60))
    full = WORD._replace(
        parked=tuple((f"batch {number}", "x" * 150) for number in range(60)),
        parked_codes=tuple((f"batch {number}", "bad-value") for number in range(60)),
        parked_authors=names,
    )
    report = decode_status_report(encode_status_report(full.for_caller(SimpleNamespace(name="site59", keys=()))))
    assert 20 < len(report.parked) == len(report.parked_codes) == len(report.parked_authors) < len(names)
    assert report.parked_of("site59") == (("batch 59", ""), "bad-value")


@pytest.mark.parametrize("reached", [7, [7], [["ab", 1]], [["ab" * 16, -1]], [["ab" * 16, "1"]]])
def test_a_report_with_malformed_positions_is_ignored(reached) -> None:
    report = WORD._replace(reached=(("ab" * 16, 7),), unwritten=True)
    assert decode_status_report(encode_status_report(report)) == report
    assert decode_status_report(encode_status_report(report._replace(reached=reached))) is None
