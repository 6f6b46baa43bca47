"""Tells which broken lines of surface.txt the changelog's upgrade steps do not name.

A step names a line by its subject, as code: `nsync.Namespace.approve`, `nsync verify --read`,
`[nsync] publish_max`, `nsync status: .logs`. What is gone as a whole needs only its own name, and
not those of its options, members or keys.
"""

from __future__ import annotations

import re
from collections.abc import Collection

_KIND = re.compile(
    r"(python|command|json|option|metric|rest( object)?|route \w+|path|message|entry point|exit code of) "
)
_STATEMENT = re.compile(r"(\(| is | has | may | needs | #|, by default |, when ).*")


def named_in(changelog: str, release: str) -> set[str]:
    """Returns all that is written as code in the upgrade steps after `release`."""
    newer, found, _ = changelog.partition(f"\n## [{release}]")
    assert found, f"the changelog has no entry for {release}"
    steps = re.findall(r"^### Upgrade steps\n(.*?)(?=^#|\Z)", newer, re.MULTILINE | re.DOTALL)
    return set(re.findall(r"`([^`]+)`", " ".join(" ".join(steps).split())))


def unnamed(broken: Collection[str], pinned: Collection[str], named: Collection[str]) -> list[str]:
    """Returns the broken lines that no step names."""
    holding = set(pinned).difference(broken)
    gone = [name for name in named if not any(_is_part(line, name) for line in holding)]
    return [line for line in broken if _subject(line) not in named and not any(_is_part(line, name) for name in gone)]


def _subject(line: str) -> str:
    return _STATEMENT.sub("", _KIND.sub("", line, count=1))


def _is_part(line: str, name: str) -> bool:
    return _subject(line).startswith((f"{name} ", f"{name}.", f"{name}:", f"{name}["))
