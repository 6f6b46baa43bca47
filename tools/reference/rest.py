"""Describes the REST routes, from their OpenAPI document."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml

from tools.reference.markdown import Tables, inline, paragraphs, table

DOCUMENT = Path(__file__).parents[2] / "docs/developer/openapi.yaml"

Node = dict[str, Any]


def reference() -> str:
    document = yaml.safe_load(DOCUMENT.read_text(encoding="utf-8"))
    components = document["components"]
    public: list[tuple[str, Node, list[Node]]] = []
    private: list[tuple[str, Node, list[Node]]] = []
    for path, methods in document["paths"].items():
        shared = methods.pop("parameters", [])
        for method, operation in methods.items():
            group = private if operation.get("security", document["security"]) else public
            group.append((f"{method.upper()} {path}", operation, shared))
    blocks = paragraphs(document["info"]["description"])
    routes = _Routes(components)
    for heading, group in (("## Routes without a token", public), ("## Routes with a token", private)):
        blocks.append(heading)
        for route in group:
            blocks += routes.describe(*route)
    objects = ["## Objects"]
    for name, schema in components["schemas"].items():
        objects += [f"### {name}", *paragraphs(schema.get("description", "")), *_body(schema)]
    return "\n\n".join([*blocks, *objects])


class _Routes:
    """Describes routes, and links to the parameters and responses that an earlier one has."""

    def __init__(self, components: Node) -> None:
        self._components = components
        self._parameters = Tables("parameter", "type", "meaning")
        self._first_with_responses: dict[tuple[str, ...], str] = {}

    def describe(self, route: str, operation: Node, shared: list[Node]) -> Iterator[str]:
        anchor = re.sub(r"[^\w ]", "", route.lower()).replace(" ", "-")
        place = f"[`{route}`](#{anchor})"
        yield f"### {route}"
        yield from paragraphs(f"{operation['summary']} {operation.get('description', '')}")
        parameters = [_resolved(entry, self._components) for entry in shared + operation.get("parameters", [])]
        yield from self._parameters.write([_value(entry["name"], entry) for entry in parameters], place)
        if "requestBody" in operation:
            yield f"Request body: {_type(operation['requestBody']['content']['application/json']['schema'])}."
        responses = tuple(_responses(operation, self._components))
        first = self._first_with_responses.setdefault(responses, place)
        yield from responses if first == place else [f"Response as for {first}."]


def _responses(operation: Node, components: Node) -> Iterator[str]:
    for status, response in operation["responses"].items():
        if not status.startswith("2"):  # the introduction describes the errors
            continue
        content = response.get("content", {})
        heading = ", ".join([f"Response {status}", *(f"`{media}`" for media in content)])
        yield from paragraphs(f"{heading}: {response['description']}")
        yield from _body(content.get("application/json", {}).get("schema", {}))
        headers = [_value(name, _resolved(header, components)) for name, header in response.get("headers", {}).items()]
        if headers:
            yield table(("header", "type", "meaning"), headers)


def _resolved(node: Node, components: Node) -> Node:
    if "$ref" not in node:
        return node
    *_, kind, name = node["$ref"].split("/")
    return dict(components[kind][name])


def _value(name: str, value: Node) -> tuple[str, str, str]:
    """Returns the table row of a parameter or header."""
    required = ", required" if value.get("required") else ""
    return f"`{name}`", _type(value["schema"]) + required, inline(value.get("description", ""))


def _body(schema: Node) -> Iterator[str]:
    if "$ref" in schema or "allOf" in schema:
        yield f"It has the fields of {_type(schema)}."
    if fields := list(_fields(schema, "")):
        yield table(("field", "type", "meaning"), fields)


def _fields(schema: Node, path: str) -> Iterator[tuple[str, str, str]]:
    for part in schema.get("allOf", []):
        yield from _fields(part, path)
    if "items" in schema:
        yield from _fields(schema["items"], f"{path}[]")
    for name, field in schema.get("properties", {}).items():
        inner = f"{path}.{name}".removeprefix(".")
        optional = "" if name in schema.get("required", []) else ", optional"
        yield f"`{inner}`", _type(field) + optional, inline(field.get("description", ""))
        yield from _fields(field, inner)


def _type(schema: Node) -> str:
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f"[{name}](#{name})"
    if "allOf" in schema:
        return _type(schema["allOf"][0])
    if "enum" in schema:
        text = ", ".join(f"`{value}`" for value in schema["enum"] if value)
    elif "items" in schema:
        text = f"list of {_type(schema['items'])}"
    else:
        text = schema["type"]
    if schema.get("nullable"):
        text += " or null"
    if limit := schema.get("maximum", schema.get("maxItems")):
        text += f", at most {limit}"
    if "default" in schema:
        text += f" (default `{schema['default']}`)"
    return text
