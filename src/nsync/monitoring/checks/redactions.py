"""Checks that redactions are carried out here, and remove what their home has meant (R5.10)."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from nsync.common.wording import counted, printable
from nsync.core.charter import open_orders
from nsync.core.charter.charter import redactions_in
from nsync.core.namespace.keys import Did
from nsync.errors import some_of
from nsync.federation.redacting import command_for
from nsync.federation.redaction_votes import catalogue_of
from nsync.instance.checks import NAMED_MAX, Fault, Subject
from nsync.store import documents, withheld
from nsync.store.catalogue import withdrawals
from nsync.store.redaction import blanking, coverage, orders

STATEMENTS_READ_MAX = 1000
"""How many redacted statements the node reads to find their DIDs, the newest orders first. It
checks itself every few seconds, while a command can read them all."""
FIELDS_ADVISED_MAX = 100
"""How many fields one advised command names."""


def unfinished(subject: Subject) -> Iterator[Fault]:
    """Finds the orders that do not fit the logs here."""
    if not redactions_in(subject.settings.charter).in_effect or subject.has_left:
        return
    if failed := blanking.progress(subject.connection).failed:
        yield Fault.advising(
            f"the values of {counted(len(failed), 'segment')} are not removed here, since the approved request does "
            "not fit the signed log; the node's log output names them",
            "The owner of the DIDs has to run 'nsync did redact' again",
        )


def remaining_values(subject: Subject) -> Iterator[Fault]:
    """Finds the own withdrawn DIDs with a further old value in a field that an order covers."""
    known, home = documents.known(subject.connection), subject.settings.me.organisation
    if subject.has_left or not any(document.order for document in known):
        return
    catalogue = catalogue_of(subject.connection, known)
    in_effect = filter(None, (known.document(version).order for version in reversed(known.charter_chain())))
    own = dict.fromkeys(order for order in (*open_orders.waiting(known), *in_effect) if order.home == home)
    named = (at for order in own for at in orders.named_by(catalogue, order.redactions))
    dids = {at.did for at in islice(named, None if subject.reads_config else STATEMENTS_READ_MAX)}
    withdrawn = withdrawals.covering(catalogue, dids - catalogue.entries(dids).keys())
    if withdrawn and (remaining := coverage.of(catalogue, known, withdrawn.keys()).remaining):
        text = (
            "a further old value of a withdrawn DID stays in the logs, and may contain the text that you have "
            f"redacted: {some_of(list(map(str, remaining)), NAMED_MAX)}"
        )
        if open_orders.cancellable(known, home) is not None:
            text += ". First wait for the votes on your last redaction, since a new one replaces it"
        yield Fault(printable(text), printable(command_for(remaining[:FIELDS_ADVISED_MAX])), things=len(remaining))


def withheld_values(subject: Subject) -> Iterator[Fault]:
    """Finds the rows with a doubtful value in a field that an order covers."""
    if subject.has_left or withheld.DOUBTFUL not in withheld.codes(subject.connection):
        return
    known = documents.known(subject.connection)
    if not any(document.order for document in known):
        return
    listed = withheld.listing(subject.connection, [withheld.DOUBTFUL])
    rows = list(islice(listed, None if subject.reads_config else STATEMENTS_READ_MAX))
    dids = {row.fact for row in rows if isinstance(row.fact, Did)}
    covered = coverage.of(catalogue_of(subject.connection, known), known, dids).covered
    if found := coverage.withheld_in(covered, rows):
        text = (
            "this Rucio withholds a value in a redacted field, which may contain the redacted text: "
            f"{some_of(list(map(str, found)), NAMED_MAX)}"
        )
        yield Fault.advising(
            printable(text), "Set a harmless value in Rucio, and do not allow the withheld one", things=len(found)
        )


def completed_late(subject: Subject) -> Iterator[Fault]:
    """Finds the orders that got a majority although this organisation had taken them back."""
    known = documents.known(subject.connection)
    for order in open_orders.completed_late(known, subject.settings.me.organisation):
        named = orders.named_by(catalogue_of(subject.connection, known), order.redactions)
        dids = sorted({str(at.did) for at in islice(named, STATEMENTS_READ_MAX)})
        yield Fault.advising(
            "late votes have completed a redaction that you had cancelled or replaced, so all members remove old"
            f" values of {some_of(dids, NAMED_MAX)}",
            "Check these DIDs with 'nsync did status'",
        )
