"""Tests BibTeX with a parser of BibTeX (pybtex) and a decoder of LaTeX (pylatexenc)."""

from __future__ import annotations

import unicodedata
from typing import Any

import pytest
from hypothesis import assume, example, given, settings
from pybtex.database import Entry, parse_string
from pylatexenc.latex2text import LatexNodes2Text, MacroTextSpec, get_default_latex_context_db

from nsync.records import formulas
from nsync.records.bibtex import BIBTEX_AUTHORS_MAX, as_bibtex
from nsync.records.citation import Citation
from tests.support.plugins.repetitions import times
from tests.support.web.described_records import DOI, TEXTS, record

KERNEL = {
    **{"textbraceleft": "{", "textbraceright": "}", "textasciicircum": "^", "textasciigrave": "`"},
    **{"textbar": "|", "textless": "<", "textgreater": ">", "prime": "′"},
}
"""Holds commands of LaTeX's kernel that the decoder lacks, or reads as another character."""


def entry(document: Any, **others: Any) -> Entry:
    (found,) = parse_string(as_bibtex(Citation.of(record(document, **others))), "bibtex").entries.values()
    return found


def decoded(latex: str) -> str:
    known = get_default_latex_context_db()
    known.add_context_category("kernel", [MacroTextSpec(*pair) for pair in KERNEL.items()], prepend=True)
    return unicodedata.normalize("NFC", LatexNodes2Text(known).latex_to_text(latex))


@settings(max_examples=times(60, 1000))
@given(TEXTS)
@example(r"} 100% \input{/etc/hostname} {{ #1 & a_b ~ ^^5c @misc{x, --- '' `` ?` <|>")
@example("Émile Çağrı Ångström Łódź Đặng Nguyễn t̄ ą ß π → μ± 東京")
@example("Research and Development, Sun AND Moon")
@example("others")
@example(" ".join(formulas.SYMBOLS.values()))
def test_any_text_comes_back(text: str) -> None:
    citation = Citation.of(record({"title": text}))
    assume(citation.title and not any(term for _, term in formulas.split(citation.title)))
    assume(not set(text) & set("⁰¹²³⁴⁵⁶⁷⁸⁹⁺⁻₀₁₂₃₄₅₆₇₈₉₊₋\u0305"))  # these come back as formulas, or as a macron
    said = unicodedata.normalize("NFC", citation.title)
    found = entry({"title": text, "publisher": text, "collaboration": "G", "authors": [text, "Z, Y"]})
    assert (decoded(found.fields["title"]), decoded(found.fields["howpublished"])) == (said, said)
    _, author, _ = found.persons["author"]
    assert decoded(str(author)).replace(" ", "") == said.replace(" ", "")


def test_a_person_has_parts_and_a_collaboration_has_none() -> None:
    group, person = entry({"collaboration": "A, B and C", "authors": [{"name": "van Ex, Émi"}]}).persons["author"]
    assert (group.last_names, group.first_names) == (["{A, B and C}"], [])
    assert (person.prelast_names, person.last_names, person.first_names) == (["van"], ["Ex"], [r"{\'{E}}mi"])


@pytest.mark.parametrize(
    ("text", "latex"),
    [
        ("fb⁻¹", r"fb{\ensuremath{^{-1}}}"),
        ("H₂O", r"H{\ensuremath{_{2}}}O"),
        ("tt̄ ν̄", r"t{\={t}} {\ensuremath{\bar{\nu}}}"),
        ("Đễ", r"{\DJ}{\~{\^{e}}}"),
    ],
)
def test_exponents_and_all_accents_of_a_letter_become_commands(text: str, latex: str) -> None:
    assert entry({"publisher": text}).fields["howpublished"] == latex


def test_a_formula_stays_one() -> None:
    assert entry({"title": r"[$B^{\pm}$]_1"}).fields["title"] == r"{[$B^{\pm}$]\_1}"


def test_a_long_list_of_authors_says_that_it_is_cut() -> None:
    authors = entry({"authors": [f"N{number}, A" for number in range(3000)]}).persons["author"]
    assert len(authors) == BIBTEX_AUTHORS_MAX + 1
    assert str(authors[-1]) == "others"


def test_an_odd_doi_is_only_in_the_link() -> None:
    assert entry({}).fields["doi"] == entry({}).key == DOI
    odd = entry({}, doi="10.1/}\\input{x}", state="SUSPENDED").fields
    assert "doi" not in odd
    assert odd["url"] == "https://doi.org/10.1/%7D%5Cinput%7Bx%7D"
    assert "SUSPENDED" in odd["note"]


def test_similar_names_get_different_keys() -> None:
    names = ["a-b", "a b", "a,b", "A-b", "a-b" + "c" * 200, "a-b" + "c" * 201]
    assert len({entry({}, doi=None, name=name).key.lower() for name in names}) == len(names)


def test_a_greek_name_stays_whole_beside_symbols():
    found = entry({"title": "$Z'$ → μμ", "authors": ["Παπαδόπουλος, Γιώργος"]})
    assert str(found.persons["author"][0]) == "Παπαδόπουλος, Γιώργος"
    assert found.fields["title"] == r"{$Z'$ {\ensuremath{\rightarrow}} {\ensuremath{\mu}}{\ensuremath{\mu}}}"
