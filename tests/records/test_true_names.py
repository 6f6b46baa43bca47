"""Tests that the true names of files outlast a new document."""

from __future__ import annotations

import pytest

from nsync.records.true_names import TrueNames, name_for

PATHS = {name_for(f"eos/run/{path}"): path for path in ("a/one.root", "b/two words.root")}
IMPORTED = {"files": [{"uri": f"root://eos.example.org//eos/run/{path}"} for path in PATHS.values()]}


@pytest.mark.parametrize("document", [{}, {"files": IMPORTED["files"][:1]}, {"files": "none"}])
def test_the_names_that_followed_from_the_list_of_files_are_kept_without_it(document):
    names = TrueNames({**document, "_nsync": TrueNames(IMPORTED).kept_in(document, PATHS)})
    assert {name: names.of(name) for name in PATHS} == PATHS


def test_nothing_is_added_where_no_name_would_be_lost():
    assert TrueNames(IMPORTED).kept_in({**IMPORTED, "title": "New"}, PATHS) == {}
    assert TrueNames(IMPORTED).kept_in({}, ["plain.root"]) == {}
