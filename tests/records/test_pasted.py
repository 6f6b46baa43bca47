"""Tests that commands and readers understand the same ways to name data, and refuse the same."""

from __future__ import annotations

import click
import pytest

from nsync.cli import param_types
from nsync.client.reader import WrongRequest, wanted
from nsync.records.pasted import WantedKind

DID, DOI = "atlas.open:d1", "10.7910/DVN/AB1"
PAGE = "https://rucio.example.org/nsync/public/page"
WRAPPINGS = (
    "{}",
    "\ufeff{}\r\n",
    "\u00a0{} ",
    "<{}>,",
    "`{}`",
    "'{}'",
    '\ufeff"{}"',
    "\u201c{}\u201d",
    "\u202a{}\u202c",
)


@pytest.mark.parametrize("wrapping", WRAPPINGS, ids=ascii)
def test_each_form_is_read_by_readers_and_by_commands(wrapping: str) -> None:
    for form in (DID, f"nsync://{DID}", f"nsync://tree/{DID}/", f"{PAGE}?scope=atlas.open&name=d1"):
        text = wrapping.format(form)
        assert wanted.parse(text) == (WantedKind.DID, DID)
        for kind in (param_types.DID, param_types.DID_OR_DOI, param_types.DATA_OR_NAME):
            assert kind.convert(text, None, None) == DID
    for form in (DOI, f"DOI: {DOI}", f"https://doi.org/{DOI}", f"nsync://{DOI}", f"{PAGE}?doi={DOI}"):
        text = wrapping.format(form)
        assert wanted.parse(text) == (WantedKind.DOI, DOI)
        for kind in (param_types.DID_OR_DOI, param_types.DATA_OR_NAME):
            assert wanted.parse(kind.convert(text, None, None)) == (WantedKind.DOI, DOI)
        with pytest.raises(click.BadParameter, match=f"is not a DID but a DOI.*nsync query --doi {DOI}"):
            param_types.DID.convert(text, None, None)


def test_a_name_loses_only_what_copying_adds_and_nothing_in_double_quotes() -> None:
    assert wanted.parse("atlas.\u200bopen:d\u00ad1").text == DID
    for name in ("s:a b", "s:a\u200cb", "s://a", "s:(a).", "doi:a", "s:a%2Fb"):
        assert wanted.parse(name).text == name
    for name in ("s:a\u200b", "s:a "):
        assert param_types.DID.convert(f'"{name}"', None, None) == name


@pytest.mark.parametrize(
    "text",
    [
        *(
            "doi:10.5072",
            "doi:10.5072/a b",
            "DOI: none",
            "10.5072/a:b c",
            "10.5072/atlas.*",
            "https:/doi.org/10.5072/a",
        ),
        *("https://portal.example.org/record/7", "root://eos.example.org//a", "see atlas.open:d1", "(atlas.open:d1"),
    ],
)
def test_what_is_not_understood_is_an_error(text: str) -> None:
    with pytest.raises(WrongRequest):
        wanted.parse(text)
    for kind in (param_types.DID, param_types.DID_OR_DOI):
        with pytest.raises(click.BadParameter, match="is not a DID"):
            kind.convert(text, None, None)
