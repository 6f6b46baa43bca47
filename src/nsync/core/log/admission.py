"""Decides which segments are admitted to a log, and which of these may be applied (R4.3, R4.4).

There are three steps. `check_segment` runs when a segment arrives. `admit` runs when it is stored,
and checks that it continues its author's chain. A segment may arrive before its deps, so
`check_deps` runs once everything that it names is applied here. A segment that fails one of the
first two steps is not stored. One that fails the last step is stored, but its author's log is not
applied from there on.

A dep has author and seq, which say how much to pull, and a hash, which selects the branch. An index
into the charter would be shorter than the author, but would need that version of the charter.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Callable, Optional

from nsync.core.charter.charter import Charter, Verify
from nsync.core.log.segment import CHANGESET_SEGMENTS_MAX, Dep, Header, Segment, Tip, check_signature
from nsync.core.namespace.ops import checked_op, numbered
from nsync.crdt.clock import Stamp
from nsync.errors import RejectedSegment


def check_segment(segment: Segment, charter: Charter, verify: Verify) -> None:
    """Checks all that needs no log: federation, author, signature, ops. Raises RejectedSegment.

    This is the expensive part of admission. It needs no database, so it runs before the transaction
    begins.
    """
    header = segment.header
    if header.federation != charter.federation:
        raise RejectedSegment(
            f"{segment}: it belongs to federation {header.federation.hex()}, this is {charter.federation.hex()}"
        )
    instance, key = charter.by_author(header.author), charter.key_of(header.author)
    if instance is None or key is None:
        raise RejectedSegment(f"{segment}: no manifest that is known here names its author")
    check_signature(segment, key.key, verify)
    # Only the form of an op is checked. Whether its author may make it is decided when it is
    # applied (`permissions`), and a void statement stays in the log (R5.4).
    for seq, op in numbered(segment.ops, header.first, header.n):
        try:
            checked_op(op)
        except RejectedSegment as error:
            raise RejectedSegment(f"{segment} of {instance.name}: op {seq}: {error}") from error


def admit(segment: Segment, tip: Tip) -> Tip:
    """Returns the tip after `segment`, which must continue `tip`, the last stored segment of a
    branch. Raises RejectedSegment (R4.3).

    The caller chooses `tip`. For a segment that begins a new branch, it passes the earlier segment
    at which the log forks (R4.5).
    """
    header = segment.header
    if header.first <= tip.seq:
        raise RejectedSegment(f"{segment}: the log here has another segment at {header.first}")
    if header.first != tip.seq + 1:
        raise RejectedSegment(f"{segment}: a gap: the log here ends at {tip.seq}, so {tip.seq + 1} must come next")
    if header.prev != tip.hash:
        raise RejectedSegment(f"{segment}: it does not continue the segment that ends at {tip.seq} here")
    if header.stamp <= tip.stamp:
        raise RejectedSegment(f"{segment}: its timestamp {header.stamp} is not after its predecessor's {tip.stamp}")
    if tip.open_segments + 1 > CHANGESET_SEGMENTS_MAX:
        raise RejectedSegment(f"{segment}: the changeset has more than {CHANGESET_SEGMENTS_MAX} segments")
    return Tip(header.last, segment.hash, header.stamp, 0 if header.commit else tip.open_segments + 1)


def check_deps(header: Header, stamps: Mapping[Dep, Optional[Stamp]], seen: Callable[[Dep], bool]) -> None:
    """Raises RejectedSegment unless each dep is new to the author and older than the segment.

    No honest author breaks this: it names only what it has newly seen, and its stamp is greater
    than all that it has seen (R3.7).

    `stamps` has for each dep the stamp of the segment that it names, which must end a changeset;
    None if the log here has another segment there. `seen` tells whether the segment that this one
    continues is the dep, or had it in its past. Another branch of the author's own log is treated
    like another author's log (R4.5).
    """
    for dep in header.deps:
        stamp = stamps[dep]
        where = (
            f"segment {header.author.hex()[:12]} {header.first}-{header.last}: its dep {dep.author.hex()[:12]}"
            f" {dep.seq}"
        )
        if stamp is None:
            raise RejectedSegment(f"{where} is not the end of a changeset that this instance has")
        if seen(dep):
            raise RejectedSegment(f"{where} was already in its author's causal history")
        if stamp >= header.stamp:
            raise RejectedSegment(f"{where} has the timestamp {stamp}, not before the segment's {header.stamp}")
