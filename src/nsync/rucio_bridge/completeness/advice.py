"""Says who must act on each cause of an incomplete collection, and what to do.

A collection may hold DIDs of other homes. So "the home" is that of the DID at fault, which need not
be the home of the collection. It is never the instance that has made the DID under a grant, nor one
whose organisation has ended and has been taken over by an heir.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

from nsync.core.catalogue.entries import DidEntry
from nsync.core.catalogue.inventory import inventory_author
from nsync.core.namespace.keys import Did
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.visibility import Audience
from nsync.rucio_bridge.status import public_containers
from nsync.rucio_bridge.storage.readable import absent_instances
from nsync.store import comparisons as codes
from nsync.store.records.versions import Successions


class Actor(Enum):
    """Says who can remove a cause, unless the single case names another instance."""

    HOME = auto()
    """The home of the DID at fault."""
    HERE = auto()
    """The instance at which the collection is incomplete."""


class CauseAdvice(NamedTuple):
    """Describes one cause for an operator."""

    actor: Actor
    heading: str
    """The cause in a few words, which can follow "because"."""
    fix: str
    """The usual advice. {did} is the DID at fault, and {home} its home. {diff} is the command
    that compares all scopes of the collection."""


HOME, HERE = Actor

# fmt: off
ADVICE = {
    codes.WITHHELD: CauseAdvice(
        HOME, "some of it cannot be shared",
        "run 'nsync did withheld' at {home}. It lists what is not shared, and how to correct that"),
    codes.CONFLICT: CauseAdvice(
        HOME, "a change to it has lost a conflict",
        "run 'nsync conflict list'. It shows the conflict, and who can resolve it"),
    codes.LOST: CauseAdvice(
        HOME, "files were lost at the member that owns them",
        "{home} reopens {did}, attaches the files again if it or a mirror has them, and closes it. A file that Rucio"
        " has marked as LOST needs a new name for that. If nobody has the files, {home} accepts the loss by reopening"
        " and closing {did}"),
    codes.PARKED: CauseAdvice(
        HERE, "some of it is parked",
        "run 'nsync conflict list'. It says why this Rucio cannot store those rows, and what to do"),
    codes.REMOVED: CauseAdvice(
        HERE, "some of it was removed from this Rucio",
        "'{diff} --repair' restores what was removed here. If it finds nothing, the missing files belong to another"
        " member, which has withdrawn or deleted them: ask {home} to detach them"),
    codes.EDITED: CauseAdvice(
        HERE, "somebody has changed it in this Rucio",
        "'{diff} --repair' lists the changes that were made here, and undoes them"),
    codes.TAKEN: CauseAdvice(
        HERE, "a local DID has its record id",
        "give the local DID another record id. The node then writes the shared record id within 30 s"),
    codes.TOO_LARGE: CauseAdvice(
        HOME, "its record id is too large for Rucio",
        "{home} gives the record a smaller id"),
    codes.NO_JSON: CauseAdvice(
        HERE, "the database cannot store its JSON",
        "move this Rucio to PostgreSQL. On SQLite, it stores no JSON metadata and no open-data documents"),
    codes.DIFFERS: CauseAdvice(
        HOME, "its home has changes that it has not published",
        "at {home}, '{diff}' lists the unpublished changes, and 'nsync bridge audit' publishes them"),
    codes.SHORT: CauseAdvice(
        HOME, "a record has fewer files than its document says",
        "{home} attaches the missing files. If the document has the wrong numbers, {home} corrects its"
        " field 'distribution'"),
    codes.UNREADABLE: CauseAdvice(
        HOME, "a file has no readable replica",
        "{home}, or another member that has the file, puts a replica at a shared RSE. If the file is in an archive,"
        " {home} attaches the archive to open data. Only if nobody has the file any more, {closing}"),
    codes.NOT_PUBLIC: CauseAdvice(
        HOME, "some of it is not public",
        "{home} takes that content out of {did}, unless the content becomes PUBLIC"),
    codes.HIDDEN: CauseAdvice(
        HERE, "you have hidden some of it",
        "'nsync did unhide DID' shows it again"),
}
"""The actor, the heading and the usual advice of each cause."""
# fmt: on

NOBODY = "-"
"""Stands for the instance that must act, if a cause is meant so or ends by itself."""

_CLOSING = (
    "a curator detaches the lost files, or makes their record SUSPENDED with a tombstone, so that its DOI still leads"
    " to a page (docs/user/citing.md)"
)
"""How a loss stops being reported. A curator can do that for an heir too."""


def home_of(tx: RucioTransaction, did: Did) -> str:
    """Returns the instance that acts as the home of a DID; empty if there is none any more."""
    entry = tx.catalogue.entries([did]).get(did)
    return inventory_author(tx.charter, did, entry if isinstance(entry, DidEntry) else None) or ""


def how_to_refill(home: str, container: Did, taken: Did, exists: bool) -> str:
    """Returns the advice for a container out of which a daemon has taken a collection."""
    accept = f"{home} accepts the loss by reopening and closing {container}"
    if exists:
        return f"{home} reopens {container}, attaches {taken} again, and closes it. To do without {taken}, {accept}"
    return (
        f"{taken} was erased. If somebody has its files, {home} uploads them into a new dataset, reopens {container},"
        f" attaches what is new, and closes it. Otherwise {accept}"
    )


def how_to_close(tx: RucioTransaction, root: Did, at_fault: Did) -> str:
    """Returns the advice for the public DID `root`, which has lost the files of `at_fault` for
    good."""
    home, other = tx.charter.home(root.scope), tx.charter.home(at_fault.scope)
    if home is None:
        return _CLOSING
    if other is not None and other.name != home.name:
        ways = [] if other.has_left else [f"a curator of {other.name} detaches the lost files"]
        ways += [] if home.has_left else [f"a curator of {home.name} detaches the data of {other.name} from {root}"]
        if ways:
            return ", or ".join(ways)
    if home.has_left:
        return f"nothing is left to do, since {home.name} has left and nobody can change its data"
    if {instance.name for instance in home.instances} <= absent_instances(tx).keys():
        return f"{_CLOSING}. That needs {home.name}, or its heir (docs/operator/ending.md)"
    return _CLOSING


def how_to_take_out(tx: RucioTransaction, parent: Did, part: Did) -> str:
    """Returns the advice for an own collection with a part that readers do not get."""
    newer = Successions(tx.catalogue, [part], tx.visibility(Audience.GUEST).public_among).newer(part)
    newest = newer[-1].did if newer and parent not in public_containers.holding(tx, newer[-1].did) else None
    step = f"take {part} out of {parent}" if newest is None else f"put its new version {newest} in its place"
    return (
        f"unless {part} becomes PUBLIC, {step}. A rule on {parent} then no longer protects {part}, so if you need its"
        f" files, first give it a rule of its own. Then {public_containers.how_to_mend(tx, parent, part, newest)}"
    )


def how_to_make_available(scope: str, name: str, rse: str) -> str:
    """Says how a file whose replica at `rse` is UNAVAILABLE gets one that can be read."""
    replica = {"scope": scope, "name": name, "state": "A"}
    return (
        f"upload the file to another RSE; or check that it is intact at its path at {rse}, and let an administrator"
        f" call rucio.client.Client().update_replicas_states({rse!r}, [{replica!r}])"
    )
