"""Tests that files of records are read as people save them."""

from __future__ import annotations

import json

import pytest

from nsync.errors import ConfigError
from nsync.importing.records.pages import Pages
from nsync.importing.records.reading import UnreadableFile, files_in, records_in

ONE, TWO = {"recid": "1", "title": "Zwei Myonen, μ⁺μ⁻"}, {"recid": "2", "hits": [], "metadata": {}}


def saved(tmp_path, data):
    (path := tmp_path / "records.json").write_bytes(data)
    return path


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_encodings_and_line_ends_give_the_same_records(tmp_path, encoding, line_end):
    text = json.dumps([ONE, TWO], indent=2, ensure_ascii=False).replace("\n", line_end) + line_end
    assert records_in(saved(tmp_path, text.encode(encoding))) == [ONE, TWO]


@pytest.mark.parametrize(
    "values", [[ONE, TWO], [[ONE], TWO], [{"hits": {"hits": [{"id": 1, "metadata": ONE}, {"metadata": TWO}]}}]]
)
def test_lines_lists_and_answers_of_the_portal_give_the_same_records(tmp_path, values):
    assert records_in(saved(tmp_path, "\n".join(map(json.dumps, values)).encode())) == [ONE, TWO]


@pytest.mark.parametrize(
    ("data", "said"),
    [
        (b"", "it has no record"),
        (b"recid: 1", "convert YAML, CFF or XML first. nsync reads records in the JSON of the CERN"),
        (b"[]", "it has no record"),
        (b'[{"recid": "1"},\n{"recid": "2"', "not valid JSON in line 2"),
        (b'{"recid": "1"} and more', "not valid JSON in line 1, column 16"),
        (b'{"title": "M\xfcller"}', r"not valid UTF-8 \(at byte 12\)"),
        (b'{"recid": "1", "recid": "2"}', "'recid' occurs twice"),
        (b'{"recid": NaN}', "NaN is not a JSON value"),
        (b"[" * 100_000, "nested too deeply"),
    ],
    ids=lambda one: str(one)[:20],
)
def test_a_file_that_cannot_be_read_whole_gives_no_record_and_its_cause(tmp_path, data, said):
    with pytest.raises(UnreadableFile, match=said):
        records_in(saved(tmp_path, data))


def page(recids, total=None, query="", key="page", **links):
    """Returns an answer. Each link is given by the number of its page."""
    urls = {name: f"https://portal.invalid/api?{query}&{key}={number}&size=2" for name, number in links.items()}
    return {"hits": {"hits": [{"metadata": {"recid": recid}} for recid in recids], "total": total}, "links": urls}


@pytest.mark.parametrize(
    ("values", "said"),
    [
        ([page("12", 4, self=1, next=2), page("34", 4, self=2)], []),
        ([page("12", 3, next=2), page("3", 3, prev=1)], []),
        ([page("12", 3, next=2), page("3", 3)], []),
        ([page("12", 3, self=1), {"recid": "9"}], ["3 records, and this import has 2"]),
        ([page("12", 4, self=1), page("12", 4, self=2)], ["4 records, and this import has 2"]),
        ([[page("12", {"value": "57"})]], ["57 records, and this import has 2"]),
        ([page("12", {"value": 2, "relation": "gte"}, next=2)], ["whose last page this import lacks"]),
        ([page("12", 4, "q=cms", self=1), page("3456", 4, "q=atlas", self=1)], ["4 records, and this import has 2"]),
        ([{"hits": [ONE], "total": 2}], ["2 records, and this import has 1"]),
        ([{"hits": [ONE], "next": {"href": "/api?page=2"}}], ["whose last page this import lacks"]),
        ([page("12", self=1, next=2), page("3", self=2)], []),
        ([page("12", next=2), page("3")], []),
        ([page("12", self=1, next=2), page("5", self=3)], ["3 pages, and this import has 2"]),
        ([page("12", self=1, next=2), page("12", self=2)], ["2 pages, and this import has 1"]),
        ([page("34", next=3), page("5")], ["3 pages, and this import has 2"]),
        ([page("3", key="cursor", self="b")], ["2 pages, and this import has 1"]),
        ([page("12", key="from", self=0, next=2), page("", key="from", self=2)], []),
    ],
)
def test_a_run_with_less_than_its_pages_announce_has_a_gap(tmp_path, values, said):
    pages = Pages()
    for value in values:
        records_in(saved(tmp_path, json.dumps(value).encode()), pages)
    for gap, part in zip(pages.gaps(), said, strict=True):
        assert part in gap


def test_a_folder_is_read_at_any_depth_and_each_file_once(tmp_path):
    for name in ("b.json", "a/c.JSON", "a/d.jsonl", ".git/e.json", "._b.json", "notes.txt"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    (tmp_path / "a/loop").symlink_to(tmp_path)
    found = files_in([tmp_path, tmp_path / "b.json", tmp_path / "notes.txt"])
    assert [one.name for one in found] == ["b.json", "c.JSON", "d.jsonl", "notes.txt"]
    (tmp_path / "empty").mkdir()
    with pytest.raises(ConfigError, match=r"empty has no file that ends with \.json"):
        files_in([tmp_path / "empty"])


def test_a_record_keeps_the_restriction_that_its_envelope_states(tmp_path):
    answers = [{"id": 1, "metadata": ONE, "access": {"files": files}} for files in ("restricted", "public")]
    assert records_in(saved(tmp_path, json.dumps(answers).encode())) == [
        {**ONE, "access": {"files": "restricted"}},
        ONE,
    ]


def test_a_file_is_given_up_after_many_wrong_records_before_its_rest_is_parsed(tmp_path):
    text = f"[{json.dumps(ONE)}, {'0, ' * 1001} this is not read"
    with pytest.raises(UnreadableFile, match="from record number 2 on, more than 1000 in a row"):
        records_in(saved(tmp_path, text.encode()))


def test_a_file_with_too_many_records_is_refused_before_its_rest_is_parsed(tmp_path, monkeypatch):
    monkeypatch.setattr("nsync.importing.records.reading.RECORDS_MAX", 3)
    wrong = '{"recid": "?"}\n'
    assert len(records_in(saved(tmp_path, (3 * wrong).encode()))) == 3
    with pytest.raises(UnreadableFile, match="more than 3 records"):
        records_in(saved(tmp_path, f"{4 * wrong} this is not read".encode()))
