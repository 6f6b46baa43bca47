"""Tests how the benchmark of the search reads and scores a file of queries."""

from __future__ import annotations

import json

import pytest
from benchmarks.web.precision import read_queries, score

RECORDS = {str(number): {"title": "Z → μμ" if number < 2 else "Jets"} for number in range(20)}


def queries_in(folder, *lines):
    (path := folder / "queries.jsonl").write_text("\n".join(map(json.dumps, lines)), encoding="utf-8")
    return read_queries(path, RECORDS)


def test_a_missing_hit_is_wrong_and_only_as_many_count_as_can_be_right(tmp_path):
    queries = queries_in(
        tmp_path,
        {"query": "muons", "group": "student", "right": {"title": "μμ"}},
        {"query": "jets", "right": list(range(2, 20))},
        {"query": "waves", "right": []},
    )
    hits = {"muons": ["0", "5", "1"], "jets": ["2"], "waves": []}
    assert score(queries, hits.get) == {"all": (0.3, 1, 0), "student": (0.5, 1, 0), "unanswerable": (None, None, 1)}


@pytest.mark.parametrize(
    ("right", "said"),
    [(["77"], "no record has 77"), ({"titel": ""}, "no record has titel"), ({"title": "Higgs"}, "no record is")],
)
def test_a_wrong_answer_is_refused_with_its_line(tmp_path, right, said):
    with pytest.raises(ValueError, match=f"line 1: {said}"):
        queries_in(tmp_path, {"query": "jets", "right": right})
