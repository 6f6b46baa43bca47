"""Tests the typed dicts of `Reader` against the description of the REST API."""

from __future__ import annotations

from pathlib import Path
from typing import get_args, get_type_hints

import yaml

from nsync.client.reader import results


def test_the_typed_dicts_have_the_keys_and_types_of_the_rest_api() -> None:
    schemas = yaml.safe_load((Path(__file__).parents[3] / "docs/developer/openapi.yaml").read_text())
    schemas = schemas["components"]["schemas"]
    summary, record, file = schemas["summary"], schemas["record"]["allOf"][1], schemas["file"]
    described = {
        results.Summary: [summary],
        results.Record: [summary, record],
        results.ListedFile: [file],
        results.Source: [file["properties"]["replicas"]["items"]],
        results.Counts: [schemas["counts"]],
    }
    for kind, parts in described.items():
        hints = get_type_hints(kind)
        assert kind.__required_keys__ - {"path"} == {key for part in parts for key in part["required"]}
        for key, schema in (pair for part in parts for pair in part["properties"].items()):
            assert (type(None) in get_args(hints[key])) == schema.get("nullable", False), key
            assert all(repr(word) in str(hints[key]) for word in schema.get("enum", ()) if word), key
