"""Names the PUBLIC containers that hold a record which is replaced or taken back, and says how to
mend them. nsync changes none by itself, since a container is a release that somebody may cite."""

from __future__ import annotations

from shlex import quote
from typing import Optional

from nsync.core.namespace.fields import CONTAINER, PUBLIC
from nsync.core.namespace.keys import Attachment, Did
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.scope_names import swapped
from nsync.rucio_access.tables.visibility import Audience
from nsync.store.records.versions import Successions


def holding(tx: RucioTransaction, did: Did) -> list[Did]:
    """Returns the shared containers that directly hold a DID, and have or inherit the state
    PUBLIC."""
    parents = (link.parent for link in tx.rows.links_of([did]) if isinstance(link, Attachment))
    located = tx.visibility(Audience.GUEST).above_each(parents).values()
    return sorted(parent.did for parent in located if (parent.did_type, parent.state) == (CONTAINER, PUBLIC))


def how_to_mend(tx: RucioTransaction, container: Did, old: Did, new: Optional[Did] = None) -> str:
    """Returns the advice that takes `old` out of a container, and puts `new` in its place."""
    home = tx.charter.home(container.scope)
    if home is not None and home.name != tx.me.organisation:
        return f"tell its home {home.name}"
    parent = _argument(container)
    steps = [f"rucio did update --open {parent}"]
    if new is not None:
        steps.append(f"rucio did content add --to-did {parent} {_argument(new)}")
    steps += [f"rucio did content remove --from-did {parent} {_argument(old)}", f"rucio did update --close {parent}"]
    return f"run: {' && '.join(steps)}"


def of_taken_back(tx: RucioTransaction, did: Did) -> dict[Did, str]:
    """Returns a sentence for each container that lacks a suspended or withdrawn DID. Its newest
    version takes its place."""
    if not (containers := holding(tx, did)):
        return {}
    newer = Successions(tx.catalogue, [did], tx.visibility(Audience.GUEST).public_among).newer(did)
    newest = newer[-1].did if newer else None
    has_newest = [] if newest is None else holding(tx, newest)
    return {
        container: f"the PUBLIC container {container} contains {did}, and is incomplete for readers without it; "
        f"to fix that, {how_to_mend(tx, container, did, None if container in has_newest else newest)}"
        for container in containers
    }


def _argument(did: Did) -> str:
    return quote(f"{swapped(did.scope)}:{did.name}")
