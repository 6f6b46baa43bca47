"""Tests that `nsync query` lists the replicas of a file in one order, whichever Rucio chooses."""

from __future__ import annotations

import json
from itertools import permutations
from typing import Any

import pytest

from nsync.cli.query_text import print_dids, with_sorted_replicas
from tests.support.cli import run
from tests.support.web.made_up_members import MadeUpFederation, members  # noqa: F401 - a fixture

REPLICAS = [
    ("CERN", "https://z.example.org/f"),
    ("CERN", "root://z.example.org//f"),
    ("EOS", "https://a.example.org/f"),
]


def of_rucio(replicas: Any) -> dict[str, Any]:
    return {
        "scope": "s",
        "name": "f",
        "pfns": {pfn: {"rse": rse} for rse, pfn in replicas},
        "rses": {rse: [pfn for at, pfn in replicas if at == rse] for rse, _ in replicas},
        "states": {rse: "AVAILABLE" for rse, _ in replicas},
    }


def test_an_answer_of_rucio_has_one_order_in_json() -> None:
    found = {json.dumps(with_sorted_replicas(of_rucio(order))) for order in permutations(REPLICAS)}
    assert found == {json.dumps(of_rucio(REPLICAS))}


def test_the_replicas_of_several_answers_are_sorted_together(capsys: pytest.CaptureFixture[str]) -> None:
    for order in permutations(REPLICAS):
        print_dids([of_rucio(order[:2]), of_rucio(order[2:])], "replicas")
        assert capsys.readouterr().out.splitlines() == [f"s:f  {rse}  {pfn}" for rse, pfn in REPLICAS]


def test_the_command_sorts_what_a_member_lists(members: MadeUpFederation) -> None:  # noqa: F811
    files = members.publish("atlas.open:d1", {"f": b"f"})
    files["f"]["replicas"] = [{"rse": rse, "instance": "atlas", "pfn": pfn} for rse, pfn in reversed(REPLICAS)]
    done = run("query", "atlas.open:d1", "--show", "replicas", "--from", members.cms.url, "--json")
    (file,) = json.loads(done.stdout)["dids"]
    assert [(one["rse"], one["pfn"]) for one in file["replicas"]] == REPLICAS


@pytest.mark.parametrize(
    "value", [None, 7, "text", "", [1, "a"], [{"rse": 1, "pfn": 1}, {"rse": "a", "pfn": 1}], {"a": "ba"}]
)
def test_values_of_another_form_stay_as_they_are(value: object) -> None:
    line = dict.fromkeys(("replicas", "pfns", "rses", "states"), value)
    assert with_sorted_replicas(line) == line


def test_a_long_path_is_not_repeated_for_each_value(capsys: pytest.CaptureFixture[str]) -> None:
    print_dids([{"scope": "s", "name": "d", "document": {"p" * 240: {"a": 1, "b": [2]}, "q": {"a": 1}}}], "metadata")
    assert capsys.readouterr().out.splitlines() == [f's:d  {"p" * 240} = {{"a": 1, "b": [2]}}', "s:d  q.a = 1"]
