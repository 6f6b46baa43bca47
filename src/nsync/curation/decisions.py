"""Carries out what an operator decides about data: for `nsync conflict` and `nsync did`.

Each function works on the instance that rucio.cfg names, and raises ConfigError if it changes
nothing.
"""

from __future__ import annotations

from collections.abc import Sequence

from nsync.clocks import wall_ms
from nsync.core.charter.charter import Charter
from nsync.core.namespace.keys import Did
from nsync.instance import config, names
from nsync.instance.dialogue import Dialogue
from nsync.instance.open import bridge_of
from nsync.rucio_access.host.engine import get_engine
from nsync.rucio_bridge.bridge import Bridge
from nsync.rucio_bridge.operations import Accepted

# ---- parked batches


def preview_accept(batch: str) -> Accepted:
    """Returns what `accept` would write and leave. It writes the rows, and rolls them back."""
    return bridge_of(config.read()).preview_accept(batch, wall_ms())


def accept(batch: str) -> None:
    """Lets the node write the part of a parked batch that fits (R7.6)."""
    bridge_of(config.read()).accept(batch)


def publish_again(batch: str, dialogue: Dialogue) -> int:
    """Lets the node publish local data again that another instance removed (R5.7). Returns the
    number of facts."""
    bridge = bridge_of(config.read())
    dialogue.confirm(f"Publish the data of {batch!r} that was made here?")
    return bridge.publish_again(batch)


# ---- single DIDs


def hide(did: Did, dialogue: Dialogue) -> None:
    """Takes a DID of another organisation out of this Rucio."""
    _bridge_for(did, dialogue).hide(did, wall_ms(), dialogue.warn)


def unhide(did: Did, dialogue: Dialogue) -> None:
    """Lets the node write a hidden DID again."""
    _bridge_for(did, dialogue).unhide(did)


def _bridge_for(did: Did, dialogue: Dialogue) -> Bridge:
    settings = config.read()
    warn_of_unknown(settings.charter, [did], dialogue)
    return bridge_of(settings)


def warn_of_unknown(charter: Charter, dids: Sequence[Did], dialogue: Dialogue) -> None:
    """Warns of the DIDs that do not exist, with similar names."""
    with get_engine().connect() as connection:
        for text in filter(None, (names.no_did(connection, charter, did) for did in dids)):
            dialogue.warn(text)
