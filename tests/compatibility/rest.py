"""Lists the parameters and keys of the REST routes, from their OpenAPI document.

tests/web/test_openapi.py holds the server to that document.
"""

from __future__ import annotations

from functools import reduce
from operator import getitem

import yaml


def rest_lines(root):
    document = yaml.safe_load((root / "docs/developer/openapi.yaml").read_text(encoding="utf-8"))
    for name, schema in document["components"]["schemas"].items():
        yield from _schema_lines(f"rest object {name}: ", schema)
    for path, methods in document["paths"].items():
        shared = methods.pop("parameters", [])
        for method, operation in methods.items():
            route = f"rest {method.upper()} {path}"
            for parameter in shared + operation.get("parameters", []):
                yield f"{route} takes {_resolved(parameter, document)['name']}"
            bodies = {"request": operation.get("requestBody", {}), **operation["responses"]}
            for name, body in bodies.items():
                schema = body.get("content", {}).get("application/json", {}).get("schema", {})
                yield from _schema_lines(f"{route} {name}: ", schema)


def _resolved(node, document):
    return reduce(getitem, node["$ref"].split("/")[1:], document) if "$ref" in node else node


def _schema_lines(place, schema):
    if kind := schema.get("type") or schema.get("$ref", "").rpartition("/")[2]:
        yield f"{place.strip()} is {kind if isinstance(kind, str) else ' or '.join(kind)}"
    for name, value in schema.get("properties", {}).items():
        yield from _schema_lines(f"{place}.{name}", value)
    for keyword, step in (("items", "[]"), ("additionalProperties", ".*")):
        if isinstance(schema.get(keyword), dict):
            yield from _schema_lines(place + step, schema[keyword])
    for keyword in ("allOf", "anyOf", "oneOf"):
        for part in schema.get(keyword, []):
            yield from _schema_lines(place, part)
