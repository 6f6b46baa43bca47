"""Says who must act on each cause of an incomplete collection, and what to do.

A collection may hold DIDs of other homes. So "the home" is that of the DID at fault, which need not
be the home of the collection. It is never the instance that has made the DID under a grant, nor one
whose organisation has ended and has been taken over by an heir.

Words:

    home   the organisation that owns a scope; for all others its DIDs are *foreign*
    grant  a home's permission for another instance, the *grantee*, to write in its scope
"""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

from nsync.core.catalogue.entries import DidEntry
from nsync.core.catalogue.inventory import inventory_author
from nsync.core.namespace.keys import Did
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.storage.readable import absent_instances
from nsync.store import comparisons as codes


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
    fix: str
    """The usual advice. {did} is the DID at fault, and {home} its home. {diff} is the command
    that compares all scopes of the collection."""


HOME, HERE = Actor

# fmt: off
ADVICE = {
    codes.WITHHELD: CauseAdvice(
        HOME, "a part is withheld",
        "'nsync did withheld' at {home} lists what is withheld, and what to do"),
    codes.CONFLICT: CauseAdvice(
        HOME, "a merge rule overruled a part",
        "'nsync conflict list' shows what a merge rule has overruled, and who can change it"),
    codes.LOST: CauseAdvice(
        HOME, "files were lost at their home",
        "{home} reopens {did}, attaches the files again if it or a mirror has them, and closes it; Rucio"
        " attaches a LOST file only under a new name, or after that mark is cleared in the database. If"
        " nobody has them, {home} accepts the loss by reopening and closing {did}"),
    codes.PARKED: CauseAdvice(
        HERE, "a part is parked",
        "'nsync conflict list' says why this Rucio cannot store it"),
    codes.REMOVED: CauseAdvice(
        HERE, "rows were removed from Rucio",
        "'{diff} --repair' restores what was removed here. If it finds nothing, {home}"
        " lists files that their own home has withdrawn or deleted: ask {home} to detach them"),
    codes.EDITED: CauseAdvice(
        HERE, "rows were edited in Rucio",
        "'{diff} --repair' lists the differences, and undoes them"),
    codes.TAKEN: CauseAdvice(
        HERE, "a local DID has its record id",
        "give the local DID another record id; the node then writes this one within 30 s"),
    codes.TOO_LARGE: CauseAdvice(
        HOME, "a record id is too large for Rucio",
        "{home} gives the record a smaller id"),
    codes.NO_JSON: CauseAdvice(
        HERE, "the database cannot store its JSON",
        "Rucio stores JSON metadata and open-data documents only on PostgreSQL"),
    codes.DIFFERS: CauseAdvice(
        HOME, "it differs from what its home holds",
        "run '{diff}' at {home}; 'nsync bridge audit' there publishes what was missed"),
    codes.SHORT: CauseAdvice(
        HOME, "a record has fewer files than its document states",
        "{home} imports the record again with --expand-indexes, adds the files, or corrects 'distribution' in its"
        " document"),
    codes.UNREADABLE: CauseAdvice(
        HOME, "a file has no readable replica",
        "a member that has the file makes a replica available at a shared RSE; if the file is in an archive, {home}"
        " attaches the archive to open data. If nobody has the file, {closing}"),
    codes.HIDDEN: CauseAdvice(
        HERE, "a part is hidden",
        "'nsync did unhide DID' shows it again"),
}
"""The actor, the heading and the usual advice of each cause."""
# fmt: on

_CLOSING = (
    "a curator closes the case: detach the lost files, or make {root} SUSPENDED with a tombstone, so that its DOI still"
    " leads to a page (docs/user/citing.md)"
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
        return _CLOSING.format(root=root)
    if other is not None and other.name != home.name:
        ways = [] if other.has_left else [f"a curator of {other.name} detaches the lost files"]
        ways += [] if home.has_left else [f"a curator of {home.name} detaches the data of {other.name} from {root}"]
        if ways:
            return ", or ".join(ways)
    if home.has_left:
        return f"nothing is left to do, since {home.name} has left and nobody can change its data"
    if {instance.name for instance in home.instances} <= absent_instances(tx).keys():
        return f"{_CLOSING.format(root=root)}. That needs {home.name}, or its heir (docs/operator/ending.md)"
    return _CLOSING.format(root=root)


def how_to_make_available(scope: str, name: str, rse: str) -> str:
    """Says how a file whose replica at `rse` is UNAVAILABLE gets one that can be read."""
    replica = {"scope": scope, "name": name, "state": "A"}
    return (
        f"upload the file to another RSE; or see that it is intact at its path at {rse}, and let an administrator"
        f" call rucio.client.Client().update_replicas_states({rse!r}, [{replica!r}])"
    )
