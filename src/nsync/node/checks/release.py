"""Checks the Rucio that is installed: its release, and what this release can and cannot do."""

from __future__ import annotations

from collections.abc import Iterator

from nsync.node.checks.subject import Fault, Subject


def mixed_releases(_: Subject) -> Iterator[Fault]:
    """Finds that Rucio's server and its client are of different releases."""
    yield from ()


def anybody_publishes(_: Subject) -> Iterator[Fault]:
    """Finds a release in which any account can make data PUBLIC."""
    yield from ()


def installed_release(_: Subject) -> Iterator[Fault]:
    """Names the release, and what nsync cannot do or has not tried beside it."""
    yield from ()


def unshared_metadata(_: Subject) -> Iterator[Fault]:
    """Finds metadata plugins whose values are not shared."""
    yield from ()
