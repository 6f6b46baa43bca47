"""Checks that redactions are carried out here, and finds the older peers that they stall."""

from __future__ import annotations

from collections.abc import Iterator

from nsync.core.charter.charter import redactions_in
from nsync.core.charter.redactions import RELEASE_NEEDED
from nsync.instance.checks import Fault, Subject
from nsync.store.redaction import blanking, peers
from nsync.store.transaction import Transaction
from nsync.wording import counted


def unfinished(subject: Subject) -> Iterator[Fault]:
    """Finds the orders that do not fit the logs here, and the peers that wait at a redacted
    segment."""
    charter = subject.settings.charter
    if not redactions_in(charter).in_effect or subject.has_left:
        return
    if failed := blanking.progress(subject.connection).failed:
        yield Fault(
            f"the values of {counted(len(failed), 'segment')} are not removed here, since the approved order does not"
            " fit the log; the node's log names them. Their home has to redact its DIDs again"
        )
    catalogue = Transaction(subject.connection, charter).catalogue
    older = list(filter(peers.is_older, peers.records(catalogue, subject.settings.me.name)))
    for peer in peers.lacking(catalogue, older, redactions_in(charter).in_effect.values(), in_doubt=False):
        yield Fault(
            f"{peer.name} is stalled: it lacks a redacted segment, which its release refuses. It misses later changes,"
            f" also suspensions. It goes on by itself once it is upgraded to nsync {RELEASE_NEEDED} or later",
            who=peer.name,
        )
