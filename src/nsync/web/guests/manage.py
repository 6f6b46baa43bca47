"""Lists and bans the users of other instances who work at this Rucio (docs/operator/guests.md)."""

from __future__ import annotations

from datetime import datetime, timezone
from typing import NamedTuple, Optional

from nsync.common.wording import hint
from nsync.instance import config, names
from nsync.instance.dialogue import Dialogue
from nsync.rucio_access.host.engine import get_engine
from nsync.store.sql.transactions import reading, writing
from nsync.web.auth import accounts


class KnownGuest(NamedTuple):
    """Describes a guest who has a valid token, or is banned."""

    name: str
    """Holds ACCOUNT@INSTANCE."""
    until: Optional[datetime]
    """When the last token expires, in UTC; None if it has."""
    is_banned: bool


def known() -> list[KnownGuest]:
    """Returns who has worked here with a token that is still valid, and who is banned."""
    now = datetime.now(timezone.utc).replace(tzinfo=None)
    with reading(get_engine()) as connection:
        banned, ends = accounts.banned(connection), accounts.last_tokens(connection)
    until = {name: end for name, end in ends.items() if end > now}
    return [KnownGuest(name, until.get(name), name in banned) for name in sorted({*until, *banned})]


def set_banned(account: str, instance: str, is_banned: bool, dialogue: Dialogue) -> bool:
    """Bans a guest, or ends the ban. Tells whether that changed anything. Raises ConfigError."""
    name = f"{account}@{instance}"
    if is_banned:
        names.instance(config.read_public().charter, instance)
    with writing(get_engine()) as connection:
        seen = {*accounts.banned(connection), *accounts.last_tokens(connection)}
        changed = accounts.ban(connection, name, is_banned)
    if name not in seen:  # a ban can come before the first visit
        dialogue.warn(f"{name} has not used this instance recently{hint(name, seen)}")
    return changed
