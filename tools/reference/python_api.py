"""Describes the public Python names from their signatures and docstrings.

Signatures are read from the source, because their run-time form depends on the version of Python.
"""

from __future__ import annotations

import ast
import inspect
import re
import sys
from collections.abc import Iterator
from enum import Enum
from importlib import import_module
from typing import Any, Optional, Union, get_origin

from tools.reference import source
from tools.reference.markdown import Tables, fenced, inline, paragraphs, wrapped

MODULES = ("nsync", "nsync.client", "nsync.daemon", "nsync.foreign", "nsync.crdt")
SIGNATURE_COLUMNS_MAX = 84
"""Longer signatures get one parameter per line, so that they fit the page."""
HANDED_OUT = "Get it from"
"""Marks the docstring of a class whose constructor is not for programs."""

Function = Union[ast.FunctionDef, ast.AsyncFunctionDef]
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


def reference() -> str:
    blocks = []
    tables = Tables("attribute", "type", "meaning")
    for module in map(import_module, MODULES):
        blocks.append(f"## {module.__name__}")
        for name in module.__all__:
            value = getattr(module, name)
            if not inspect.ismodule(value):
                blocks += [f"### `{name}`", *_describe(module.__name__, name, value, tables)]
    return _without_core_keys("\n\n".join(blocks))


def _without_core_keys(text: str) -> str:
    """Names each key as programs know it. The source tells it from the core's by a module."""
    text = re.sub(r"\b(?:keys|names|public)\.(Did|Key|Rse)\b", r"\1", text)
    return re.sub(r"Union\[(\w+), \1\]", r"\1", text)


def _describe(module: str, name: str, value: object, tables: Tables) -> Iterator[str]:
    if name == "__version__":
        yield "The release of nsync, as a string."
    elif get_origin(value) is not None or hasattr(value, "__supertype__"):
        yield from _alias(module, name)
    elif inspect.isclass(value):
        yield from _class(value, tables)
    else:
        yield from _function(_definition(value))


def _alias(module: str, name: str) -> Iterator[str]:
    """Describes another name for a type, from the module in which it is assigned."""
    body = source.statements(module)
    for node in body:
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == name:
            if name not in (meanings := source.attribute_docstrings(body)):
                sys.exit(f"{name} is public, so it needs a docstring")
            yield fenced(ast.unparse(node), "python")
            yield from paragraphs(inspect.cleandoc(meanings[name]))
            return
    for node in (inner for outer in body for inner in ast.walk(outer)):
        if isinstance(node, ast.ImportFrom) and any(imported.name == name for imported in node.names):
            yield from _alias(str(node.module), name)
            return


def _definition(value: Any) -> Any:
    by_name = {getattr(node, "name", None): node for node in source.statements(value.__module__)}
    return by_name[value.__name__]


def _docstring(node: Union[Function, ast.ClassDef]) -> list[str]:
    text = ast.get_docstring(node)
    if not text:
        sys.exit(f"{node.name} is public, so it needs a docstring")
    return paragraphs(text)


def _class(kind: type, tables: Tables) -> Iterator[str]:
    own_classes = [base for base in reversed(kind.__mro__) if base.__module__.startswith("nsync")]
    body = [node for base in own_classes for node in _definition(base).body]
    methods = {node.name: node for node in body if isinstance(node, _FUNCTIONS) and not _is_setter(node)}
    constructor = methods.get("__init__") or methods.get("__new__")
    if issubclass(kind, Exception):
        bases = [base.__name__ for base in kind.__bases__ if not base.__name__.startswith("_")]
        yield fenced(f"class {kind.__name__}({', '.join(bases)})", "python")
    elif constructor and HANDED_OUT not in " ".join(inspect.getdoc(kind).split()):
        yield fenced(_call(kind.__name__, constructor), "python")
    yield from _docstring(_definition(kind))
    fields = {row[0]: row for row in _fields(body)}  # a subclass may describe a field again
    attributes = [*fields.values(), *_instance_attributes(constructor), *_properties(methods)]
    yield from tables.write(attributes, f"[`{kind.__name__}`](#{kind.__name__.lower()})")
    if issubclass(kind, Enum):
        yield wrapped("One of " + ", ".join(f"`{member.name}`" for member in kind) + ".")
    for name, method in methods.items():
        if not name.startswith("_") and not _is_property(method):
            yield f"#### `{kind.__name__}.{name}`"
            yield from _function(method)


def _is_setter(method: Function) -> bool:
    return any(ast.unparse(decorator).endswith(".setter") for decorator in method.decorator_list)


def _fields(body: list[ast.stmt]) -> Iterator[tuple[str, str, str]]:
    meanings = source.attribute_docstrings(body)
    for node in body:
        if isinstance(node, ast.AnnAssign):
            name, annotation = ast.unparse(node.target), ast.unparse(node.annotation)
            if not name.startswith("_") and not annotation.startswith("ClassVar"):
                yield f"`{name}`", f"`{annotation}`", inline(meanings.get(name, ""))


def _instance_attributes(constructor: Optional[Function]) -> Iterator[tuple[str, str, str]]:
    """Yields the attributes that the constructor sets and documents."""
    if constructor is None:
        return
    for target, meaning in source.attribute_docstrings(constructor.body).items():
        name = target.removeprefix("self.")
        if name.isidentifier() and not name.startswith("_"):
            yield f"`{name}`", "", inline(meaning)


def _properties(methods: dict[str, Function]) -> Iterator[tuple[str, str, str]]:
    for name, method in methods.items():
        if not name.startswith("_") and _is_property(method):
            yield f"`{name}`", f"`{ast.unparse(method.returns)}`", inline(ast.get_docstring(method) or "")


def _decorators(function: Function) -> list[str]:
    return [ast.unparse(decorator) for decorator in function.decorator_list]


def _is_property(function: Function) -> bool:
    return any(name.endswith(("property", ".setter")) for name in _decorators(function))


def _function(function: Function) -> Iterator[str]:
    keyword = "async def" if isinstance(function, ast.AsyncFunctionDef) else "def"
    signature = _call(f"{keyword} {function.name}", function, f" -> {ast.unparse(function.returns)}")
    if "classmethod" in _decorators(function):
        signature = f"@classmethod\n{signature}"
    yield fenced(signature, "python")
    yield from _docstring(function)


def _call(name: str, function: Function, result: str = "") -> str:
    parameters = [text for text in _parameters(function.args) if text not in ("self", "cls")]
    line = f"{name}({', '.join(parameters)}){result}"
    if len(line) <= SIGNATURE_COLUMNS_MAX:
        return line
    return "\n".join([f"{name}(", *(f"    {text}," for text in parameters), f"){result}"])


def _parameters(arguments: ast.arguments) -> Iterator[str]:
    positional = [*arguments.posonlyargs, *arguments.args]
    required = len(positional) - len(arguments.defaults)
    yield from map(_parameter, positional, [None] * required + arguments.defaults)
    if arguments.vararg:
        yield f"*{ast.unparse(arguments.vararg)}"
    elif arguments.kwonlyargs:
        yield "*"
    yield from map(_parameter, arguments.kwonlyargs, arguments.kw_defaults)
    if arguments.kwarg:
        yield f"**{ast.unparse(arguments.kwarg)}"


def _parameter(argument: ast.arg, default: Optional[ast.expr]) -> str:
    if default is None:
        return ast.unparse(argument)
    return f"{ast.unparse(argument)} = {'...' if isinstance(default, ast.Lambda) else ast.unparse(default)}"
