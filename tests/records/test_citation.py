"""Tests what is cited of a record, and the line of text."""

from __future__ import annotations

from typing import Any

import pytest

from nsync.records.citation import Citation, as_text
from tests.support.web.described_records import DOCUMENT, DOI, record

LINK = f"https://doi.org/{DOI}"


@pytest.mark.parametrize(
    ("document", "text", "missing"),
    [
        (DOCUMENT, f"CMS Collaboration (2017). Events with two muons, 2012. Example Open Data. {LINK}", ()),
        (
            {"title": "Why?", "authors": ["A, B", "C"], "year": 2020, "publisher": "P", "version": 2},
            f"A, B; C (2020). Why? Version 2. P. {LINK}",
            (),
        ),
        (
            {"authors": [{"name": f"N{n}"} for n in range(3000)], "collaboration": "G", "date_published": "2019-05-01"},
            f"G et al. (2019). cms.open:muons. {LINK}",
            ("title", "publisher"),
        ),
        ({"date_created": "2012"}, f"cms.open:muons (no date). {LINK}", ("title", "authors", "year", "publisher")),
    ],
)
def test_the_text_has_what_the_record_says_and_no_more(document: Any, text: str, missing: tuple[str, ...]) -> None:
    citation = Citation.of(record(document))
    assert (as_text(citation), citation.missing) == (text, missing)


def test_a_key_of_the_portal_wins_over_the_plain_one() -> None:
    """Beside `date_published`, a `year` may well be that in which the data were taken."""
    citation = Citation.of(record({"date_published": "2014", "year": 2010, "title_additional": "A", "subtitle": "B"}))
    assert (citation.year, citation.subtitle) == ("2014", "A")


def test_a_doi_that_only_the_document_claims_is_not_cited() -> None:
    citation = Citation.of(record({**DOCUMENT, "doi": DOI}, doi=None))
    assert as_text(citation).endswith(". Rucio DID cms.open:muons")
    assert citation.missing == ("doi",)


def test_a_suspended_record_is_marked() -> None:
    assert "[SUSPENDED: " in as_text(Citation.of(record(state="SUSPENDED")))


@pytest.mark.parametrize(
    ("said", "name", "url"),
    [
        ({"attribution": "CC0-1.0"}, "CC0-1.0", "https://spdx.org/licenses/CC0-1.0.html"),
        ("Ask us", "Ask us", ""),
        ("https://example.org/l", "https://example.org/l", "https://example.org/l"),
        ({"name": "Ours", "url": "javascript:alert(1)"}, "Ours", ""),
        (["MIT", "CC0-1.0"], "MIT and CC0-1.0", ""),
    ],
)
def test_the_licence_is_linked_if_its_address_is_known(said: Any, name: str, url: str) -> None:
    citation = Citation.of(record({"license": said}))
    assert (citation.licence, citation.licence_url) == (name, url)
