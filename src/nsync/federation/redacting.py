"""Proposes to remove old values of own DIDs from all logs, cancels that, and reports how far it is:
for `nsync did redact` and `nsync did status` (R5.10)."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from itertools import islice
from shlex import join
from typing import NamedTuple, Optional

from nsync.common.wording import choices, printable, quoted
from nsync.core.charter import open_orders
from nsync.core.charter.documents import Document
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.charter.open_orders import Room
from nsync.core.charter.redactions import Order
from nsync.core.log.branches import LogPosition
from nsync.core.namespace import blanks, fields
from nsync.core.namespace.canonical_json import read_as_stored, written
from nsync.core.namespace.keys import Attachment, Attribute, Constituent, Did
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
from nsync.rucio_bridge.diagnosis.drift import UNHEARD, UNPUBLISHED, WITHHELD, Comparison
from nsync.rucio_bridge.withdrawal import redacted_rows
from nsync.store import documents, withheld
from nsync.store.catalogue import withdrawals
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.redaction import coverage, fingerprints, old_values, orders, peers, returned_values
from nsync.store.redaction.old_values import OldValue
from nsync.store.redaction.peers import DONE, NOT_YET, RedactionState
from nsync.store.redaction.stated_values import valid_slots, with_large_values
from nsync.store.sql.queries import chunks

_OUT_OF_REACH = (
    "A redaction does not remove current values, nor names, columns, checksums and reasons. It does not reach "
    "backups, downloads, or members that have left."
)
_LATE_VOTES = (
    "The votes for that request stay valid, so late votes can still give it a majority. All members then carry it "
    "out, and 'nsync status' tells you. Ask the members not to approve it"
)
VALUES_SHOWN_MAX, VALUE_CHARS_MAX = 20, 300
"""How many old values the home sees before it signs, and how much of each."""


class RedactionPlan(NamedTuple):
    """Says what a redaction removes, and what remains to be done."""

    fields: Sequence[OldField]
    concurrent: Sequence[str]
    """The fields with a value that is not shown, and that no statement has replaced."""
    repeated: Sequence[str]
    """The fields whose shown value repeats what an earlier order has taken out."""
    in_rows: Sequence[str]
    """The fields whose rows here have one of the old values."""
    imported: Sequence[str]
    """The fields to which the source of an import has last given one."""
    erased: Sequence[str]
    """The DIDs that have left without a withdrawal, so that holders keep their values."""
    unchanged: Sequence[str]
    """The named DIDs and keys that have no old value left."""
    other_fields: Sequence[str]
    """The fields with old values that the keys leave out."""
    dropped: Sequence[str]
    """The fields of the order that this one replaces, whose values it does not repeat."""
    order: Optional[Order]
    """None if there is nothing to propose."""
    room: Optional[Room] = None


def redact(
    dids: Sequence[Did], with_content: bool, keys: Sequence[str], dry_run: bool, signing: Signing, dialogue: Dialogue
) -> tuple[RedactionPlan, list[DocumentState]]:
    """Signs the order that removes the old values of `dids`. Raises ConfigError."""
    settings = config.read_public()
    with snapshot(settings) as tx:
        known = documents.known(tx.connection)
        stored.require_present(known, tx.me.organisation)
        catalogue = redaction_votes.catalogue_of(tx.connection, known)
        plan = plan_of(tx, catalogue, known, dids, with_content, keys)
        for warning in _warnings(plan):
            dialogue.warn(warning)
        if plan.other_fields:
            dialogue.note(f"The old values of other fields stay in the logs: {_some_of(plan.other_fields)}")
        dialogue.note(_OUT_OF_REACH)
        if plan.order is None:
            return plan, []
        dialogue.note(f"The old values (at most {VALUES_SHOWN_MAX}), each without the part that is still current:")
        for line in islice(_differences(catalogue, orders.values_in(catalogue, [plan.order])), VALUES_SHOWN_MAX):
            dialogue.note(f"  {printable(line)}")
        version = open_orders.version_with(known, plan.order)
        redaction_votes.review(tx.connection, known, version, tx.me.name, dialogue)
    check_competing(known, [version], settings.me.organisation, signing, dialogue)
    plan = plan._replace(room=open_orders.room_for(known, version))
    return plan, [] if dry_run else stored.states(_sign(known, version, signing, dialogue), [version])


def _differences(catalogue: Catalogue, values: Sequence[OldValue]) -> Iterator[str]:
    """Yields for each old value what its redaction takes away, so that the operator can tell a
    harmless one."""
    for value in filter(lambda value: value.field, values):
        did, key = value.at.did, Attribute(value.at.did, value.field)
        shown = returned_values.shown(catalogue, [did]).get(did, {}).get(key.field)
        for slot in with_large_values(catalogue, key):
            if LogPosition(slot.dot.branch, slot.dot.seq) != value.at.position or slot.retract:
                continue
            text = "" if slot.value == shown else slot.value
            if key.field == fields.OPENDATA_META and shown and (own := fingerprints.of_keys(did, slot.value)):
                kept, document = fingerprints.of_keys(did, shown), read_as_stored(slot.value)
                text = ", ".join(f"{name}: {written(document[name])}" for name in own if own[name] != kept.get(name))
            cut = "..." if len(text) > VALUE_CHARS_MAX else ""
            yield f"{key}: {text[:VALUE_CHARS_MAX] or 'NOTHING, since all of it is still current'}{cut}"


def cancel(dry_run: bool, signing: Signing, dialogue: Dialogue) -> Sequence[str]:
    """Ends the order of this organisation that never had a majority, and returns its fields. Raises
    ConfigError if there is none, unless that is because it is cancelled already."""
    with snapshot() as tx:
        known, home = documents.known(tx.connection), tx.me.organisation
        stored.require_present(known, home)
        if open_orders.cancellable(known, home) is None:
            _require_cancelled(known, home)
            return []
        dropped = _dropped(redaction_votes.catalogue_of(tx.connection, known), known, home, ())
    dialogue.note(f"This cancels the redaction of {_some_of(dropped)}.")
    dialogue.warn(_LATE_VOTES)
    if not dry_run:
        # It competes with no other version, since it needs no votes.
        _sign(known, open_orders.version_with(known, open_orders.next_order(known, home, ())), signing, dialogue)
    return dropped


def _require_cancelled(known: KnownDocuments, home: str) -> None:
    own = open_orders.signed_by(known, home)
    if not own:
        raise ConfigError(f"nothing is cancelled: no redaction of {home} is known here")
    if own[-1].redactions or open_orders.completed_late(known, home):
        raise ConfigError(
            f"nothing is cancelled: the last redaction of {home} has had a majority, so all members carry it out. To"
            " publish such a value again, see docs/operator/redaction.md"
        )


def _sign(known: KnownDocuments, version: Document, signing: Signing, dialogue: Dialogue) -> KnownDocuments:
    settings = config.read()
    signed = sign(known, [version], signing, settings.root_key, dialogue)
    return stored.save(get_engine(), signed, settings.key_file, checked=known)


def plan_of(
    tx: RucioTransaction,
    catalogue: Catalogue,
    known: KnownDocuments,
    named: Sequence[Did],
    with_content: bool,
    keys: Sequence[str] = (),
) -> RedactionPlan:
    """Finds the old values of the fields `keys`; without keys, those of all fields. The order
    replaces the one that waits for votes, and repeats only what had a majority."""
    for did in named:
        _require_own(tx, did)
    dids = _with_content(tx, named) if with_content else set(named)
    chosen = _fields_named(catalogue, dids, keys)
    _require_published(tx, dids, chosen)
    old = values = list(old_values.of(catalogue, dids))
    if chosen:
        by_field = old_values.by_field(old, (Attribute(did, field) for did in dids for field in chosen))
        values = [value for its_values in by_field.values() for value in its_values]

    home, order, dropped = tx.me.organisation, None, []
    if redactions := orders.redactions_of(catalogue, values):
        if lost := [order for order in open_orders.lost(known) if order.home == home]:
            redactions = orders.redactions_of(catalogue, values, lost)
        order = open_orders.next_order(known, home, redactions)
        dropped = _dropped(catalogue, known, home, values)

    concerned = {value.at.did for value in values}
    gone = {value.fingerprint for value in values} - returned_values.shown_fingerprints(catalogue, concerned)
    unchanged = [f"{did} itself" if with_content else str(did) for did in named if did not in concerned]
    old_fields = {Attribute(value.at.did, value.field) for value in values if value.field}
    concurrent = [key for key in old_values.concurrent(catalogue, dids) if not chosen or key.field in chosen]
    return RedactionPlan(
        fields=redaction_votes.old_fields(values),
        concurrent=sorted(map(str, concurrent)),
        repeated=list(map(str, returned_values.among(catalogue, known, old_fields))),
        in_rows=sorted(map(str, redacted_rows.with_values(tx, dids, gone))),
        imported=sorted(set(map(str, redacted_rows.imported(tx, concerned, gone)))),
        erased=[str(did) for did in _erased(tx, catalogue, named)],
        unchanged=[*unchanged, *sorted(chosen - {value.field for value in values})],
        other_fields=_fields_of(set(old) - set(values)),
        dropped=dropped,
        order=order,
    )


def _fields_named(catalogue: Catalogue, dids: Collection[Did], keys: Sequence[str]) -> set[str]:
    """Returns the fields that `keys` name. Raises ConfigError for one that `dids` never had, since
    a mistyped key would look like one that is redacted already."""
    chosen = {key if blanks.is_json(key) else f"{fields.JSON_PREFIX}{key}" for key in keys}
    stated = old_values.ever_stated(catalogue, dids) if chosen else set()
    if unknown := sorted(chosen - stated):
        raise ConfigError(
            f"nothing is signed: no log has the field {quoted(unknown[0])} for these DIDs. For a key inside the"
            f" open-data document, use --key {fields.OPENDATA_META}. Their fields are:"
            f" {choices(unknown[0], sorted(map(quoted, stated)))}"
        )
    return chosen


def _dropped(catalogue: Catalogue, known: KnownDocuments, home: str, repeated: Collection[OldValue]) -> list[str]:
    """Returns the fields of which the next order of `home` ends a redaction."""
    replaced = open_orders.cancellable(known, home)
    if replaced is None:
        return []
    values = set(orders.values_in(catalogue, [replaced]))
    return _fields_of(values.difference(repeated, orders.values_in(catalogue, open_orders.lost(known))))


def _fields_of(values: Collection[OldValue]) -> list[str]:
    return sorted({str(Attribute(value.at.did, value.field)) for value in values if value.field})


def _erased(tx: RucioTransaction, catalogue: Catalogue, dids: Sequence[Did]) -> list[Did]:
    """Returns those of `dids` that have left without a withdrawal."""
    gone = set(dids) - tx.catalogue.entries(dids).keys()
    withdrawn = withdrawals.covering(catalogue, gone)
    return [did for did in dids if did in gone and did not in withdrawn and not _was_withdrawn(catalogue, did)]


def _was_withdrawn(catalogue: Catalogue, did: Did) -> bool:
    """Tells whether a DID was withdrawn, and has not been shared since, even after an undo."""
    claims = [slot.order for slot in valid_slots(catalogue, did) if not slot.retract]
    marks = valid_slots(catalogue, Attribute(did, fields.WITHDRAWN))
    return any(not mark.retract and all(claim < mark.order for claim in claims) for mark in marks)


def _require_own(tx: RucioTransaction, did: Did) -> None:
    if not tx.catalogue.statements.ever_about([did]):
        missing = names.no_did(tx.connection, tx.charter, did) or "it was never shared"
        raise ConfigError(f"no log here has a change of {did}; {missing}")
    if not tx.charter.is_home(tx.me, did.scope):
        home = tx.charter.home(did.scope)
        raise ConfigError(
            f"only the home of a DID can redact it, and {did} belongs to "
            f"{'no member' if home is None else home.name}; if you have taken over its data as an heir, run this on "
            "the sidecar that you have for them"
        )


def _require_published(tx: RucioTransaction, dids: Collection[Did], chosen: Collection[str]) -> None:
    """Raises ConfigError for a correction that is only in the rows. Its value is not old yet, and
    would stay behind unnoticed. If fields are `chosen`, no other one delays the order."""
    for some in chunks(sorted(dids)):
        for difference in Comparison(tx).differences_of(some):
            is_value = difference.field in chosen if chosen else blanks.is_json(difference.field)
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


def _some_of(fields_named: Sequence[str]) -> str:
    return some_of(fields_named, redacted_rows.FIELDS_NAMED_MAX)


def _warnings(plan: RedactionPlan) -> Iterator[str]:
    if plan.dropped:
        yield (
            "this REPLACES your redaction request that waits for votes, and drops its redaction of "
            f"{_some_of(plan.dropped)}. To keep that redaction, add those DIDs to this command, or wait for the "
            f"votes. {_LATE_VOTES}"
        )
    if plan.concurrent:
        yield (
            f"a concurrent value STAYS in the logs, of {_some_of(plan.concurrent)}: it was set without knowledge of "
            "the current one. First give the field another value in this Rucio, and then run this again"
        )
    if plan.repeated:
        yield (
            f"the CURRENT value of {_some_of(plan.repeated)} repeats what an earlier redaction has removed, and stays "
            "in the logs. First set a harmless value in Rucio: the old value that this request removes may be your "
            "earlier correction"
        )
    if plan.in_rows:
        yield f"a redaction does not change your own Rucio, which still has an old value in {_some_of(plan.in_rows)}"
    if plan.unchanged and plan.order is not None:
        yield f"nothing is removed of {_some_of(plan.unchanged)}; to remove a current value, correct it in Rucio first"
    if plan.imported:
        yield (
            f"at the last import, the source still had an old value of {_some_of(plan.imported)}; correct it there, "
            "since an import writes a deleted value again"
        )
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
    """Empty unless an order is approved. None is done while a covered field has a value left."""
    remaining: Sequence[str]
    """The fields that an order covers, with a further old value that none names."""
    other_fields: Sequence[str]
    """The fields with old values that no order covers."""
    concurrent: Sequence[str]
    """The fields with a value that is not shown, and stays in the logs."""
    repeated: Sequence[str]
    """The fields whose shown value repeats what an order has taken out."""
    withheld: Sequence[str]
    """The covered fields whose rows here have a value that is not published."""
    in_rows: Sequence[str]
    """The fields whose rows here still have a redacted value, or an old one of a covered field."""
    imported: Sequence[str]
    """The covered fields to which the source of an import has last given an old value."""
    is_erased: bool
    """Whether the DID has left without a withdrawal, so that holders keep its values."""


def report(did: Did) -> Optional[RedactionReport]:
    """Returns how far the redaction of `did` is; None if no order names one of its values."""
    with snapshot() as tx:
        return report_of(tx, did)


def report_of(tx: RucioTransaction, did: Did) -> Optional[RedactionReport]:
    """Does what `report` does, in a transaction."""
    known = documents.known(tx.connection)
    if not any(document.order for document in known):
        return None
    catalogue = redaction_votes.catalogue_of(tx.connection, known)
    found = coverage.of(catalogue, known, {did})
    if not found.covered:
        return None

    concurrent = sorted(old_values.concurrent(catalogue, [did]))
    states = peers.states(catalogue, tx.me.name) if found.approved else {}
    repeated = returned_values.among(catalogue, known, found.covered)
    if repeated or found.waiting or found.remaining or found.covered.intersection(concurrent):
        left = "the current value repeats a redacted one" if repeated else "a further value is in the logs"
        unfinished = RedactionState(NOT_YET, f"it has carried out the approved redaction, but {left}")
        states = {name: unfinished if state.state == DONE else state for name, state in states.items()}
    listed = withheld.of(tx.connection, [did])
    doubtful = coverage.withheld_in(found.covered, (row for row in listed if row.code == withheld.DOUBTFUL))
    if doubtful and states.get(tx.me.name) == RedactionState(DONE):
        states[tx.me.name] = RedactionState(NOT_YET, "its Rucio has a possibly private value in a redacted field")
    old = old_values.by_field(old_values.of(catalogue, [did]), found.covered)
    gone = {value.fingerprint for values in old.values() for value in values}
    gone -= returned_values.shown_fingerprints(catalogue, [did])
    return RedactionReport(
        redacted=found.approved,
        waiting=found.waiting,
        instances=states,
        remaining=[key.field for key in found.remaining],
        other_fields=[key.field for key in found.others],
        concurrent=[key.field for key in concurrent],
        repeated=[key.field for key in repeated],
        withheld=[key.field for key in coverage.withheld_in(found.covered, listed)],
        in_rows=sorted(key.field for key in redacted_rows.with_values(tx, [did], gone)),
        imported=sorted({key.field for key in redacted_rows.imported(tx, [did], gone)}),
        is_erased=bool(_erased(tx, catalogue, [did])),
    )


def command_for(remaining: Collection[Attribute]) -> str:
    """Returns the command that redacts these fields."""
    keys = [word for field in sorted({key.field for key in remaining}) for word in ("--key", field)]
    return f"nsync did redact {join([*sorted({str(key.fact) for key in remaining}), *keys])}"
