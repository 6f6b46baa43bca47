"""Knows whether Rucio's server loads nsync, and whether it admits guests (ADR 71).

`rucio.cfg` says only what a server would do after a restart, and a node may read another file. So
each server that has loaded nsync notes that in the database, and only this note counts as a guard.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Optional

from rucio.common.config import config_get
from sqlalchemy import Connection, Engine, text

from nsync.instance import config, server_limits
from nsync.rucio_access.host import release
from nsync.rucio_access.host.vouching import FOREIGN
from nsync.store.sql import named_values
from nsync.store.sql.transactions import retried, writing

ENDPOINT = "nsync"

GUESTS_HEADER = "Nsync-Guests"
"""Says whether a server admits guests."""

SEEN_MS_MAX = 24 * 3600 * 1000
"""How long the note of a server counts. It ends, since an operator may unload nsync again."""

HOW_TO_LOAD = "Install nsync in each Rucio server, add it to [api] as 'nsync init' does, and restart the servers"

_SEEN, _NO_GUESTS = "server with nsync seen", "no guests by default"


# ---- the endpoints in Rucio's configuration


def endpoints(option: str) -> list[str]:
    """Returns the names in an option of [api]. As in Rucio, even an empty value in the file hides
    the one in the table of options."""
    value = config_get("api", option, raise_exception=False, default=None, check_config_table=False)
    if value is None:
        value = config.read_config_table("api", option) or ""
    return [name.strip() for name in value.split(",") if name.strip()]


def serves(endpoint: str) -> bool:
    """Tells whether the configuration leaves one of Rucio's default endpoints on."""
    named = endpoints("endpoints")
    return endpoint in named if named else endpoint not in endpoints("endpoints_remove")


def is_configured() -> bool:
    """Tells whether the configuration loads nsync."""
    return ENDPOINT in (endpoints("endpoints") or endpoints("endpoints_add"))


def is_declined() -> bool:
    """Tells whether the operator keeps nsync out of the server, by `endpoints_remove`."""
    return ENDPOINT in endpoints("endpoints_remove")


def options_to_load() -> dict[str, str]:
    """Returns the option of [api] that loads nsync too; none if nothing is to be changed.

    Rucio does not start with `endpoints` beside one of the other two options, nor with a name in
    both of those.
    """
    if is_configured() or is_declined():
        return {}
    option = "endpoints" if endpoints("endpoints") else "endpoints_add"
    return {option: ", ".join([*endpoints(option), ENDPOINT])}


# ---- the servers that have loaded nsync


def note_seen(connection: Connection, now_ms: int) -> None:
    """Stores that a server with nsync has just answered a request."""
    named_values.write(connection, _SEEN, str(now_ms).encode())


def seen_ms(connection: Connection) -> Optional[int]:
    """Returns when a server with nsync was last seen; None if never."""
    stored = named_values.read(connection, _SEEN)
    return None if stored is None else int(stored)


def is_guarded(connection: Connection, now_ms: int) -> bool:
    """Tells whether a server is known to load nsync."""
    last_ms = seen_ms(connection)
    return last_ms is not None and now_ms - last_ms < SEEN_MS_MAX


def has_unfiltered_route(connection: Connection, now_ms: int) -> bool:
    """Tells whether Rucio's public route may be served without nsync's filter."""
    return not is_guarded(connection, now_ms) and serves("opendata_public")


def makes_foreign_tokens(connection: Connection, now_ms: int) -> bool:
    """Tells whether a server without nsync may make EOS tokens for the paths of other members, as
    far as the configuration on this host shows (R9.6)."""
    if is_guarded(connection, now_ms) or not release.makes_eos_tokens():
        return False
    proxy = config.rucio_option("opendata", "eos_proxy_path")
    has_proxy = proxy != os.devnull if proxy else Path(release.EOS_PROXY).exists()
    return has_proxy and not (config.rucio_option("opendata", "rse_expression") or "").endswith(f"\\{FOREIGN}")


# ---- guests


def admits_guests(connection: Connection) -> bool:
    """Tells whether users of other instances may work here. A mistyped value refuses them."""
    if value := server_limits.text_of("guests"):
        return value.lower() == "true"
    return admits_guests_by_default(connection)


def admits_guests_by_default(connection: Connection) -> bool:
    """Tells what holds without `[nsync] guests`. It is stored in the database, since a server's
    rucio.cfg does not tell a new site from one that has had guests before there was the option."""
    return named_values.read(connection, _NO_GUESTS) is None


def refuse_guests_by_default(connection: Connection) -> None:
    """Lets only `[nsync] guests = true` admit guests from now on."""
    named_values.write(connection, _NO_GUESTS, b"true")


def has_ever_loaded(connection: Connection) -> bool:
    """Tells whether anything shows that a server of this site has loaded nsync."""
    has_had_guests = connection.scalar(text("SELECT 1 FROM account_attr_map WHERE key = 'nsync_guest' LIMIT 1"))
    return bool(has_had_guests) or seen_ms(connection) is not None or is_configured()


@retried
def settle_guests(engine: Engine, published_url: Optional[str]) -> None:
    """Refuses guests by default at an upgraded site that cannot have had any. A node in a container
    does not see the endpoints of the servers, so a published address keeps them admitted."""
    with writing(engine) as connection:
        if published_url is None and admits_guests_by_default(connection) and not has_ever_loaded(connection):
            refuse_guests_by_default(connection)
