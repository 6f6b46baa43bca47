"""Checks what a new version of the charter may change (R5.1)."""

from __future__ import annotations

from nsync.core.charter.documents import (
    CharterBody,
)
from nsync.errors import ConfigError


def check_succession(before: CharterBody, after: CharterBody) -> None:
    """Raises ConfigError unless `after` may follow `before`. Does not check the signatures."""
    if after.version != before.version + 1 or after.federation != before.federation:
        raise ConfigError(f"charter: version {after.version} cannot follow version {before.version}")
    for was in before.organisations:
        now = after.organisation(was.name)
        if now is None:
            raise ConfigError(f"charter: organisation {was.name} is missing; one that leaves stays listed, with 'left'")
        if was.has_left and not now.has_left:
            raise ConfigError(f"charter: organisation {was.name} has left, and cannot come back under its name")
        lost = [prefix for prefix in was.scopes if not prefix.startswith(now.scopes)]
        if lost:
            raise ConfigError(f"charter: {was.name} loses its scopes {lost}; a home keeps them: put the prefixes back")
    for key, ends in before.closed.items():
        if not set(ends) <= set(after.closed.get(key, ())):
            raise ConfigError(f"charter: a last valid position of the revoked key {key.hex()} is missing; none may go")
