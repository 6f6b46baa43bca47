"""Lists the Python names and the commands of the nsync that is imported, and checks such lines."""

from __future__ import annotations

import ast
import dataclasses
import inspect
import pkgutil
import re
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import Any, Optional

import click

import nsync

MODULES = ("nsync", "nsync.client", "nsync.crdt", "nsync.daemon", "nsync.foreign")
PLUGIN = "nsync.rucio_bridge.plugin.NsyncDidMeta"
"""The class that operators name in rucio.cfg. Only Rucio calls its methods."""
MADE_BY_NSYNC = ("Change", "ChangeStream", "Delta", "Gossiping")
"""Types whose constructors are not public."""

_IMPORT = re.compile(r"^\s*from (nsync[\w.]*) import ([\w, ]+)$", re.MULTILINE)


# ---- Python


def python_lines(root: Path) -> Iterator[str]:
    """Yields the Python names that the manual in `root` shows, with their signatures."""
    shown = set(re.findall(r"(\w+)`", (root / "docs/reference/api.md").read_text(encoding="utf-8")))
    exported = [f"{module}.{name}" for module in MODULES for name in pkgutil.resolve_name(module).__all__]
    for path in exported:
        yield from _described(path, shown)
    yield from (f"python {path}" for path in {PLUGIN, *_imported(root)}.difference(exported))


def _imported(root: Path) -> Iterator[str]:
    for path in sorted([root / "README.md", *root.glob("docs/**/*.md"), *root.glob("examples/*.py")]):
        text = path.read_text(encoding="utf-8")
        yield from re.findall(r"nsync\.errors\.\w+", text)
        for module, names in _IMPORT.findall(text):
            yield from (f"{module}.{name.strip()}" for name in names.split(","))


def _members(kind: type) -> dict[str, Any]:
    """Returns what a class has from nsync itself, and not from Python or Rucio."""
    bases = [base for base in reversed(kind.__mro__) if base.__module__.startswith("nsync")]
    return {name: one for base in bases for name, one in vars(base).items() if _is_public(name, one)}


def _is_public(name: str, value: Any) -> bool:
    protocols = ("__enter__", "__exit__", "__aenter__", "__aexit__", "__anext__", "__getitem__", "__next__", "__str__")
    return not name.startswith("_") or (name in protocols and inspect.isfunction(value))


def _attributes(kind: type) -> set[str]:
    """Returns the fields of a class, and what its `__init__` sets."""
    fields = [one.name for one in dataclasses.fields(kind)] if dataclasses.is_dataclass(kind) else []
    code = getattr(kind.__init__, "__code__", None)  # type: ignore[misc]
    is_written = code is not None and Path(code.co_filename).is_relative_to(Path(nsync.__file__).parent)
    text = inspect.getsource(kind.__init__) if is_written else ""  # type: ignore[misc]
    return {name for name in (*fields, *re.findall(r"self\.(\w+)(?!\w|\()", text)) if not name.startswith("_")}


def _described(path: str, shown: set[str]) -> Iterator[str]:
    value = pkgutil.resolve_name(path)
    is_ours = not inspect.isclass(value) or issubclass(value, tuple) or _has_own_init(value)
    yield f"python {path}{_signature(value) if is_ours else ''}"
    if not inspect.isclass(value):
        return
    for base in value.__mro__[1:]:
        if base in (tuple, Exception) or (base.__module__ == "nsync.errors" and not base.__name__.startswith("_")):
            module = "builtins" if base in (tuple, Exception) else "nsync"
            yield f"python {path} is a {module}.{base.__name__}"
    members = _members(value)
    for name in {*members, *_attributes(value)} - set(getattr(value, "_fields", ())):
        if name not in shown and not name.startswith("__"):
            continue
        is_method = name in members and not isinstance(members[name], (property, cached_property))
        yield f"python {path}.{name}{_signature(getattr(value, name)) if is_method else ''}"


def _has_own_init(kind: type) -> bool:
    return "__init__" in vars(kind) and not getattr(kind, "_is_protocol", False) and kind.__name__ not in MADE_BY_NSYNC


def _signature(value: Any) -> str:
    """Returns the public parameters of a function or class, without types; else nothing."""
    if not (inspect.isroutine(value) or inspect.isclass(value)):
        return ""
    parameters = [
        one.replace(annotation=one.empty, default=one.default if one.default is one.empty else _Shown(one.default))
        for one in inspect.signature(value).parameters.values()
        if not (one.name.startswith("_") and one.default is not one.empty)
    ]
    return str(inspect.Signature(parameters))


class _Shown:
    """Shows a default as its literal, or as ... if it has none."""

    def __init__(self, value: Any) -> None:
        self._text = repr(value) if isinstance(value, (type(None), int, float, str, bytes)) or value == () else "..."

    def __repr__(self) -> str:
        return self._text if not self._text.startswith("<") else "..."


def python_problem(line: str) -> Optional[str]:
    """Returns why a line of `python_lines` does not hold for the present code; None if it does."""
    path, _, base = line.removeprefix("python ").partition(" is a ")
    path, bracket, parameters = path.partition("(")
    try:
        value = pkgutil.resolve_name(path)
    except (AttributeError, ImportError):
        owner, _, name = path.rpartition(".")
        is_attribute = not (bracket or base or python_problem(owner)) and _is_attribute(owner, name)
        return None if is_attribute else "it is gone"
    if base:
        return None if issubclass(value, pkgutil.resolve_name(base)) else "it is not any more"
    now = _signature(value) if bracket else ""
    return None if not bracket or (now and accepts(now, bracket + parameters)) else f"it is now {now or 'no function'}"


def _is_attribute(owner: str, name: str) -> bool:
    kind = pkgutil.resolve_name(owner)
    return inspect.isclass(kind) and any(name in _attributes(base) for base in kind.__mro__)


def accepts(now: str, before: str) -> bool:
    """Tells whether each call that fits the signature `before` fits `now`, and means the same."""
    new, old = _parameters(now), _parameters(before)
    for name, (place, default) in old.items():
        if name not in new or place not in (None, new[name][0]) or default not in (None, new[name][1]):
            return False
    return all(default is not None for name, (_, default) in new.items() if name not in old)


def _parameters(signature: str) -> dict[str, tuple[Optional[int], Optional[str]]]:
    """Returns the position and the default of each parameter; None where it has none."""
    found = ast.parse(f"def f{signature}: pass").body[0].args  # type: ignore[attr-defined]
    placed = [*found.posonlyargs, *found.args]
    defaults = [*[None] * (len(placed) - len(found.defaults)), *found.defaults, *found.kw_defaults]
    places = [*range(len(placed)), *[None] * len(found.kwonlyargs)]
    parameters = {
        one.arg: (place, default and ast.unparse(default))
        for one, place, default in zip([*placed, *found.kwonlyargs], places, defaults)
    }
    stars = {"*": (len(placed), "()") if found.vararg else None, "**": (None, "{}") if found.kwarg else None}
    return {**parameters, **{name: one for name, one in stars.items() if one is not None}}


# ---- commands


def commands() -> Iterator[tuple[str, click.Command]]:
    """Yields each command with its whole name."""
    from nsync.cli.main import cli

    due: list[tuple[str, Any]] = [("nsync", cli)]
    for name, command in due:  # it grows
        yield name, command
        if isinstance(command, click.Group):
            context = click.Context(command)
            due += [(f"{name} {one}", command.get_command(context, one)) for one in command.list_commands(context)]


def program_lines() -> list[str]:
    """Returns the lines about all commands, and about the follower and its options."""
    programs = [*commands(), ("rucio-nsync-follow", pkgutil.resolve_name("nsync.cli.follow.follow"))]
    options = [f"option [nsync-follow] {name}" for name in pkgutil.resolve_name("nsync.follower.daemon.OPTIONS")]
    return [line for name, command in programs for line in command_lines(name, command)] + options


def command_lines(name: str, command: click.Command) -> Iterator[str]:
    """Yields the lines about one command: what it needs, each argument, option and choice, and its
    exit codes."""
    yield from (f"command {name} may end with {code}" for code in exit_codes(command))
    arguments = [one for one in command.params if isinstance(one, click.Argument)]
    labels = {one: [f"#{number}"] for number, one in enumerate(arguments, 1)}
    labels.update({one: [*one.opts, *one.secondary_opts] for one in command.params if one not in labels})
    needs = [max(its, key=len) for one, its in labels.items() if one.required]
    yield f"command {name} needs [{' '.join(needs)}]"
    for one, its in labels.items():
        default = one.to_info_dict()["default"]
        kind = "flag" if getattr(one, "is_flag", False) else "values" if one.multiple or one.nargs < 0 else "value"
        shown = f", by default {default}" if default is not False and isinstance(default, (str, int, float)) else ""
        for label in its:
            yield f"command {name} {label} is a {kind}{shown}".replace("is a values", "has values")
            yield from (f"command {name} {label} may be {choice}" for choice in getattr(one.type, "choices", ()))


def exit_codes(command: click.Command) -> list[int]:
    """Returns the exit codes that the help of a command names."""
    text = (command.help or "").partition("Exit codes")[2]
    return [int(code) for code in re.findall(r"(?:[:,;]|also)\s+(\d+)\s", text)]


def command_holds(line: str, present: set[str]) -> bool:
    """Tells whether a line of `command_lines` holds. A command may need less than before, and an
    argument may take several values where it took one."""
    if line.replace(" is a value", " has values") in present and " #" in line:
        return True
    name, needs, before = line.removesuffix("]").partition(" needs [")
    now = [one.removeprefix(name + needs)[:-1] for one in present if needs and one.startswith(name + needs)]
    return line in present or any(set(one.split()) <= set(before.split()) for one in now)
