"""Lets an instance catch up with a log that arrives in pieces."""

from __future__ import annotations

from nsync import Namespace
from nsync.rucio_access.tables.visibility import RUCIO_ROWS
from nsync.rucio_bridge.incoming.applier import Applier


def lacking_frames(at, other):
    """Returns the segments that `other` has and `at` lacks, in their order."""
    known = set(at.frames())
    return [frame for frame in other.frames() if frame not in known]


def announce(at, *peers):
    at.bridge.note_announced([head for peer in peers for head in peer.bridge.peer_log.heads()])


def receive(at, frames):
    receipt = at.bridge.peer_log.receive(frames, "atlas")
    assert receipt.stored == len(frames)
    assert not receipt.refusals


def apply_singly(at):
    """Lets this instance never write the net result of several changesets."""
    assert isinstance(at.bridge._applier, Applier)
    at.bridge._applier.apply_together = lambda *_: []


def states(at):
    """Returns the letter of each open-data row by its name."""
    return dict(at.query("SELECT name, state FROM dids_opendata"))


def library_beside(at):
    """Returns what `Namespace.of_rucio(live=True)` would at this instance."""
    namespace = Namespace(at.bridge.peer_log)
    namespace._database.rucio_instance, namespace._database.rucio_rows = at.name, RUCIO_ROWS
    return namespace
