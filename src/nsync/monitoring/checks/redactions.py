"""Checks that redactions are carried out here."""

from __future__ import annotations

from collections.abc import Iterator

from nsync.core.charter.charter import redactions_in
from nsync.instance.checks import Fault, Subject
from nsync.store.redaction import blanking
from nsync.wording import counted


def unfinished(subject: Subject) -> Iterator[Fault]:
    """Finds the orders that do not fit the logs here."""
    if not redactions_in(subject.settings.charter).in_effect or subject.has_left:
        return
    if failed := blanking.progress(subject.connection).failed:
        yield Fault(
            f"the values of {counted(len(failed), 'segment')} are not removed here, since the approved order does not"
            " fit the log; the node's log names them. Their home has to redact its DIDs again"
        )
