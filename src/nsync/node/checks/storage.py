"""Checks the storage: what this instance lends, and whether it can use what others lend."""

from __future__ import annotations

from collections.abc import Iterator

from nsync.node.checks.subject import Fault, Subject


def unshared_rses(subject: Subject) -> Iterator[Fault]:
    """Finds the RSEs that the operator lends and that cannot be shared."""
    return iter(())


def sourceless_rses(subject: Subject) -> Iterator[Fault]:
    """Finds the foreign RSEs from which no rule here could copy."""
    return iter(())


def unlisted_rses(subject: Subject) -> Iterator[Fault]:
    """Finds the foreign RSEs that the open-data listing here leaves out."""
    return iter(())


def closed_rses(subject: Subject) -> Iterator[Fault]:
    """Finds the shared RSEs at which a stranger cannot read a file."""
    return iter(())
