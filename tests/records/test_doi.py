"""Tests that a DOI is read in each form that people paste."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nsync.records import doi

DOI = "10.5072/OPENDATA.LHCb.E7EJ.X"
FORMS = [
    "{}",
    " {}\n",
    "doi:{}",
    "DOI: {}",
    "doi {}",
    "https://doi.org/{}",
    "http://dx.doi.org/{}",
    "HTTPS://DOI.ORG/{}?locatt=mode:legacy#top",
    "doi.org/{}",
    "doi:https://doi.org/{}",
    "<https://doi.org/{}>",
    "({}).",
    "info:doi/{}",
    "\ufeff{}\u200b",
]


@pytest.mark.parametrize("form", FORMS)
def test_each_form_gives_the_bare_doi(form):
    assert doi.parse(form.format(DOI)) == DOI


def test_an_encoded_slash_is_one():
    assert doi.parse("https://doi.org/10.5072%2Fa%23b") == doi.parse("10.5072%2Fa%23b") == "10.5072/a#b"


@pytest.mark.parametrize("text", ["", "6004", "10.5072", "cms:10.5/a", "doi:name", "10.5072/a b", "10.5072/\x1b[2J"])
def test_other_text_is_no_doi(text):
    assert doi.parse(text) is None


def test_the_end_of_a_sentence_is_tried_only_after_the_exact_doi():
    assert doi.keys("doi:10.5072/ab.") == ["10.5072/AB.", "10.5072/AB"]


@given(st.text(st.characters(categories=("L", "N", "P", "S")), min_size=1))
def test_the_link_to_a_doi_gives_it_back(suffix):
    assert doi.parse(doi.url(f"10.5072/{suffix}")) == f"10.5072/{suffix}"
