"""Proposes to remove the old values of own DIDs from all logs, and reports how far that is: for
`nsync did redact` and `nsync did status` (R5.10)."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from shlex import join
from typing import NamedTuple, Optional

from nsync.core.charter import open_orders
from nsync.core.charter.charter import redactions_in
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.charter.redactions import Order
from nsync.core.namespace import blanks
from nsync.core.namespace.keys import Attachment, Constituent, Did
from nsync.errors import ConfigError, some_of
from nsync.federation import redaction_votes, stored
from nsync.federation.redaction_votes import OldField
from nsync.federation.signing import Signing, check_competing, sign
from nsync.federation.stored import DocumentState
from nsync.instance import config, names
from nsync.instance.dialogue import Dialogue
from nsync.instance.open import snapshot
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host.engine import get_engine
from nsync.rucio_bridge.drift import UNHEARD, UNPUBLISHED, WITHHELD, Comparison
from nsync.rucio_bridge.withdrawal import redacted_rows
from nsync.store import documents
from nsync.store.catalogue import withdrawals
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.redaction import old_values, orders, peers
from nsync.store.redaction.peers import RedactionState
from nsync.store.sql.queries import chunks

_OUT_OF_REACH = (
    "A redaction does not reach the values that are shown now, nor names, columns, checksums and reasons. It does not"
    " reach backups, downloads, or members that have left."
)


class RedactionPlan(NamedTuple):
    """Says what a redaction removes, and what remains to be done."""

    fields: Sequence[OldField]
    concurrent: Sequence[str]
    """The fields with a value that is not shown, and that no statement has replaced."""
    in_rows: Sequence[str]
    """The fields whose rows here have one of the old values."""
    imported: Sequence[str]
    """The fields to which the source of an import has last given one."""
    erased: Sequence[str]
    """The DIDs that have left without a withdrawal, so that holders keep their values."""
    unchanged: Sequence[str]
    """The named DIDs that have no old value left."""
    order: Optional[Order]
    """None if there is nothing to propose."""


def redact(
    dids: Sequence[Did], with_content: bool, dry_run: bool, signing: Signing, dialogue: Dialogue
) -> tuple[RedactionPlan, list[DocumentState]]:
    """Signs the order that removes the old values of `dids`. Raises ConfigError."""
    settings = config.read_public()
    with snapshot(settings) as tx:
        known = documents.known(tx.connection)
        stored.require_present(known, tx.me.organisation)
        catalogue = redaction_votes.catalogue_of(tx.connection, known)
        plan = plan_of(tx, catalogue, known, dids, with_content)
        for warning in _warnings(plan):
            dialogue.warn(warning)
        dialogue.note(_OUT_OF_REACH)
        if plan.order is None:
            return plan, []
        version = open_orders.version_with(known, plan.order)
        redaction_votes.review(tx.connection, known, version, tx.me.name, dialogue)
    check_competing(known, [version], settings.me.organisation, signing, dialogue)
    if dry_run:
        return plan, []
    with_keys = config.read()
    signed = sign(known, [version], signing, with_keys.root_key, dialogue)
    return plan, stored.states(stored.save(get_engine(), signed, with_keys.key_file, checked=known), [version])


def plan_of(
    tx: RucioTransaction, catalogue: Catalogue, known: KnownDocuments, named: Sequence[Did], with_content: bool
) -> RedactionPlan:
    """Finds the old values. The order includes the one that waits for votes, which it replaces."""
    for did in named:
        _require_own(tx, did)
    dids = _with_content(tx, named) if with_content else set(named)
    _require_published(tx, dids)
    home = tx.me.organisation
    earlier = open_orders.signed_by(known, home)[-1:]
    values = {*old_values.of(catalogue, dids), *orders.values_in(catalogue, earlier)}

    order = None
    if redactions := orders.redactions_of(catalogue, values):
        is_repeated = bool(earlier) and earlier[0].redactions == redactions
        order = earlier[0] if is_repeated else Order(home, earlier[0].number + 1 if earlier else 1, redactions)
    concerned, fingerprints = {value.at.did for value in values}, {value.fingerprint for value in values}
    gone = set(named) - tx.catalogue.entries(named).keys()
    return RedactionPlan(
        fields=redaction_votes.old_fields(values),
        concurrent=sorted(map(str, old_values.concurrent(catalogue, dids))),
        in_rows=sorted(map(str, redacted_rows.with_values(tx, concerned | dids, fingerprints))),
        imported=sorted(set(map(str, redacted_rows.imported(tx, concerned, fingerprints)))),
        erased=[str(did) for did in named if did in gone - withdrawals.covering(catalogue, gone).keys()],
        unchanged=[] if with_content else [str(did) for did in named if did not in concerned],
        order=order,
    )


def _require_own(tx: RucioTransaction, did: Did) -> None:
    if not tx.catalogue.statements.ever_about([did]):
        missing = names.no_did(tx.connection, tx.charter, did) or "it was never shared"
        raise ConfigError(f"no log here has a statement about {did}; {missing}")
    if not tx.charter.is_home(tx.me, did.scope):
        home = tx.charter.home(did.scope)
        raise ConfigError(
            f"only the home of a DID can redact it, and {did} belongs to {'no member' if home is None else home.name};"
            " an heir runs this on its sidecar"
        )


def _require_published(tx: RucioTransaction, dids: Collection[Did]) -> None:
    """Raises ConfigError for a correction that is only in the rows. Its value is not old yet, and
    would stay behind unnoticed."""
    for some in chunks(sorted(dids)):
        for difference in Comparison(tx).differences_of(some):
            is_value = blanks.is_json(difference.field)
            waits = difference.standing in (UNHEARD, UNPUBLISHED) and (is_value or not difference.field)
            is_withheld = difference.standing == WITHHELD and is_value and difference.catalogue is not None
            if waits or is_withheld:
                raise ConfigError(
                    f"nothing is signed: a change of {difference.fact} is not published yet: {difference.resolve}."
                    " Then run this again"
                )


def _with_content(tx: RucioTransaction, roots: Collection[Did]) -> set[Did]:
    """Returns `roots` with the own DIDs that the logs have ever had below them."""
    reached, level = set(roots), set(roots)
    while level:
        links = tx.catalogue.links_to(level)
        level = {link.child for link in links if isinstance(link, (Attachment, Constituent))} - reached
        reached |= level
    return {did for did in reached if tx.charter.is_home(tx.me, did.scope)}


def _warnings(plan: RedactionPlan) -> Iterator[str]:
    most = redacted_rows.FIELDS_NAMED_MAX
    if plan.concurrent:
        yield (
            f"a concurrent value STAYS in the logs, of {some_of(plan.concurrent, most)}."
            " First give the field another value in this Rucio, and then run this again"
        )
    if plan.in_rows:
        yield f"your own rows keep their values, and still have an old one in {some_of(plan.in_rows, most)}"
    if plan.unchanged and plan.order is not None:
        yield f"nothing is removed of {some_of(plan.unchanged, most)}; a value that is shown must be corrected first"
    if plan.imported:
        yield f"an import keeps an old value of {some_of(plan.imported, most)}; correct its source, and import again"
    if plan.erased:
        yield (
            "members that hold an erased DID keep its values in their rows. To clear those, run:"
            f" nsync did withdraw {join(plan.erased)}"
        )


# ---- how far it is


class RedactionReport(NamedTuple):
    """Says how far the redaction of one DID is."""

    redacted: int
    """Of how many statements an approved order names the value."""
    waiting: int
    """Of how many an order waits for votes."""
    instances: dict[str, RedactionState]
    """Empty unless an order is approved."""
    concurrent: Sequence[str]
    """The fields with a value that is not shown, and stays in the logs."""
    in_rows: Sequence[str]
    """The fields whose rows here still have a redacted value."""


def report(did: Did) -> Optional[RedactionReport]:
    """Returns how far the redaction of `did` is; None if no order names one of its values."""
    with snapshot() as tx:
        known = documents.known(tx.connection)
        if not any(document.order for document in known):
            return None
        catalogue = redaction_votes.catalogue_of(tx.connection, known)
        waiting = [redaction for order in open_orders.waiting(known) for redaction in order.redactions]
        approved = orders.naming(catalogue, redactions_in(catalogue.charter).in_effect.values(), did)
        unapproved = orders.naming(catalogue, waiting, did) - approved
        if not approved and not unapproved:
            return None
        return RedactionReport(
            redacted=len(approved),
            waiting=len(unapproved),
            instances=peers.states(catalogue, tx.me.name) if approved else {},
            concurrent=sorted(key.field for key in old_values.concurrent(catalogue, [did])),
            in_rows=sorted(key.field for key in redacted_rows.with_values(tx, [did], set())),
        )
