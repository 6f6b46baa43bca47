"""Reports on one DID: its statements, why the catalogue shows what it shows, and which instances
have it. This serves `nsync log`, `nsync explain`, `nsync did status` and the dashboard.

Each function reads at most the `limit` newest ops, and raises NoStatements if there is nothing to
report.
"""

from __future__ import annotations

from typing import Any, NamedTuple, Optional

from nsync.core.catalogue.entries import DidEntry
from nsync.core.catalogue.explain import Explanation
from nsync.core.catalogue.readings import shown
from nsync.core.namespace.keys import PUBLIC, SUSPENDED, Did, Fact, fact_of, key_bytes
from nsync.curation import provenance
from nsync.curation.conflicts import conflict_json
from nsync.curation.did_list import can_be_stored
from nsync.curation.provenance import IN_EFFECT, STORED, UNKNOWN, DidHistory, DidProgress, Effect, StatementReport
from nsync.errors import NsyncError, some_of
from nsync.instance import names
from nsync.instance.names import no_doi, with_doi
from nsync.instance.open import snapshot
from nsync.records import doi
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.completeness import CurrentVerdicts
from nsync.rucio_bridge.drift import UNHEARD, UNPUBLISHED, Comparison, Difference
from nsync.rucio_bridge.waiting import parked, waiting_states
from nsync.store import schema, withheld
from nsync.store.catalogue import withdrawals
from nsync.store.comparisons import Verdict
from nsync.store.parked_codes import BatchKind
from nsync.store.peers import peer_table
from nsync.store.withheld import Withheld
from nsync.wording import hint

WITHHELD_MAX = 200
"""Limits the withheld attachments that a report of a collection names."""


class NoStatements(NsyncError):
    """Reports that no statement about a DID, or about a field of it, is applied here."""


class DidLog(NamedTuple):
    """The statements about a DID, in the order of their stamps."""

    did: Did
    statements: list[StatementReport]
    cut: bool
    """Tells whether there are older ones."""

    def as_json(self) -> dict[str, Any]:
        """Returns what `nsync log --json` prints."""
        statements = [{**statement._asdict(), "about": str(statement.about)} for statement in self.statements]
        for statement in statements:
            del statement["words"]
        return {"did": str(self.did), "statements": statements, "cut": self.cut}


class DidExplained(NamedTuple):
    """The explanation of each field of a DID, and why parts of it are parked here."""

    did: Did
    explanations: list[Explanation]
    parked: dict[str, str]
    opendata: Optional[str]
    """PUBLIC, SUSPENDED, or None."""

    def as_json(self) -> dict[str, Any]:
        """Returns what `nsync explain --json` prints."""
        explanations = [
            {
                **explanation._asdict(),
                "key": str(explanation.key),
                "lines": [line._asdict() for line in explanation.lines],
                "conflicts": [conflict_json(conflict) for conflict in explanation.conflicts],
            }
            for explanation in self.explanations
        ]
        return {"did": str(self.did), "opendata": self.opendata, "explanations": explanations, "parked": self.parked}


class DidStatus(NamedTuple):
    """Says which instances have the changes of a DID, and what this instance has of it."""

    did: Did
    instance: str
    progress: DidProgress
    shown: Optional[str]
    """Its type, size and checksums in the catalogue; None if the catalogue does not show it."""
    opendata: Optional[str]
    """PUBLIC, SUSPENDED, or None."""
    has_row: bool
    parked: dict[str, str]
    differences: list[Difference]
    verdict: Optional[Verdict]
    withheld: list[Withheld]
    cut: bool
    """Tells whether there are older changesets."""
    withdrawal: Optional[withdrawals.StatedWithdrawal] = None

    def as_json(self) -> dict[str, Any]:
        """Returns what `nsync did status --json` prints."""
        drift = [
            {
                "about": str(difference.fact),
                "field": difference.field or difference.what,
                "standing": difference.standing,
            }
            for difference in self.differences
        ]
        return {
            "did": str(self.did),
            "opendata": self.opendata,
            "changesets": self.progress.changesets,
            "acknowledged": self.progress.acknowledged,
            "instances": {name: instance._asdict() for name, instance in self.progress.instances.items()},
            "here": {"shown": self.shown, "row": self.has_row, "parked": self.parked, "differences": drift},
            "comparison": self.verdict and self.verdict.as_json(),
            "withheld": [withheld_value.as_json() for withheld_value in self.withheld],
            "cut": self.cut,
        }


def did_in(text: str) -> Did:
    """Returns the DID that is written SCOPE:NAME, or the record with a DOI in any form. Raises
    NoStatements if there is none."""
    scope, _, name = text.partition(":")
    if (bare := doi.parse(text)) is not None:
        with snapshot() as tx:
            if scope not in names.scopes(tx.connection, tx.charter):  # one can be called "doi"
                return _with_doi(tx, text, bare)
    if not (scope and name and can_be_stored(text)):
        raise NoStatements(f"{text!r} is not a DID: write SCOPE:NAME, or a DOI")
    return Did(scope, name)


def _with_doi(tx: RucioTransaction, pasted: str, bare: str) -> Did:
    if not (records := with_doi(tx.connection, pasted)):
        raise NoStatements(no_doi(tx.connection, pasted))
    if len(records) > 1:
        raise NoStatements(
            f"{some_of([*map(str, records)])} have the DOI {bare} in different spellings; name one of them"
        )
    return records[0]


def log(did: Did, limit: int) -> DidLog:
    """Returns the statements about `did`, its attachments and its replicas."""
    with snapshot() as tx:
        return _log(tx, did, _history(tx, did, limit))


def explain(did: Did, field: Optional[str], limit: int) -> DidExplained:
    """Explains what the catalogue shows of `did`, or of one field of it."""
    with snapshot() as tx:
        history = _history(tx, did, limit)
        if explanations := provenance.explain_did(tx.catalogue, did, field, limit):
            entry = tx.catalogue.entries([did]).get(did)
            state = entry.opendata if isinstance(entry, DidEntry) else None
            return DidExplained(did, explanations, _parked(tx, did, history), state)
    stated = sorted({str(key[1]) for key in history.keys if key[2:] == tuple(did)})
    other_fields = f"; there are statements about {', '.join(stated)}" if stated else ""
    raise NoStatements(
        f"there is no statement about the field {field!r} of {did}{other_fields}{hint(field or '', stated)}"
    )


def status(did: Did, limit: int) -> DidStatus:
    """Returns which instances have the changes of `did`, and whether it is complete here."""
    with snapshot() as tx:
        return _status(tx, did, _history(tx, did, limit))


def status_and_log(did: Did, limit: int) -> tuple[DidStatus, DidLog]:
    """Returns both reports, from the same snapshot."""
    with snapshot() as tx:
        history = _history(tx, did, limit)
        return _status(tx, did, history), _log(tx, did, history)


def _history(tx: RucioTransaction, did: Did, limit: int) -> DidHistory:
    history = provenance.did_history(tx.catalogue, did, limit)
    if not history.keys:
        raise NoStatements(_why_unknown(tx, did))
    return history


def _why_unknown(tx: RucioTransaction, did: Did) -> str:
    """Says why no statement about a DID is here: it is withheld, it was never shared, or it has not
    arrived."""
    for withheld_value in withheld.of(tx.connection, [did]):
        return f"it is withheld: {withheld_value}; {withheld_value.fix}"
    home, missing = tx.charter.home(did.scope), names.no_did(tx.connection, tx.charter, did)
    row = tx.rows.read([did]).get(did)
    if isinstance(row, DidEntry) and tx.charter.is_home(tx.me, did.scope) and row.opendata != PUBLIC:
        state = "SUSPENDED" if row.opendata == SUSPENDED else "DRAFT, or not open data,"
        return (
            f"no statement about {did} is applied here: it is {state} in this Rucio, and was never shared. It is shared"
            " when it, or a collection that holds it, is PUBLIC, or when its scope is in [nsync] shared_scopes. If that"
            " is so, 'nsync status' shows why it is not published yet"
        )
    whose = "the charter delegates its scope to nobody" if home is None else f"its home is {home.name}"
    return (
        f"no statement about {did} is applied here; {whose}. 'nsync status' shows what is not here yet, "
        f"and 'nsync diff' what is not published{f'; {missing}' if missing else ''}"
    )


def _log(tx: RucioTransaction, did: Did, history: DidHistory) -> DidLog:
    return DidLog(did, provenance.statement_reports(tx.catalogue, history), history.cut)


def _status(tx: RucioTransaction, did: Did, history: DidHistory) -> DidStatus:
    entry = tx.catalogue.entries([did]).get(did)
    assert entry is None or isinstance(entry, DidEntry)
    facts = _facts(did, history)
    differences = list(Comparison(tx).differences_of(facts))
    effects = _known_effects(tx, facts, differences)
    return DidStatus(
        did=did,
        instance=tx.me.name,
        progress=provenance.did_progress(tx.catalogue, did, history, peer_table.load(tx.connection), effects),
        shown=None if entry is None else shown(entry.identity),
        opendata=None if entry is None else entry.opendata,
        differences=differences,
        has_row=did in tx.rows.read([did]),
        parked=_parked(tx, did, history),
        verdict=None if entry is None else CurrentVerdicts(tx)({did: entry}).get(did),
        withheld=[*withheld.of(tx.connection, [did]), *withheld.in_collection(tx.connection, did, WITHHELD_MAX)],
        cut=history.cut,
        withdrawal=withdrawals.covering(tx.catalogue, [did]).get(did),
    )


def _facts(did: Did, history: DidHistory) -> set[Fact]:
    """Returns the DID with its attachments and replicas."""
    return {did, *map(fact_of, history.keys)}


def _parked(tx: RucioTransaction, did: Did, history: DidHistory) -> dict[str, str]:
    reasons = parked.reasons(tx.connection, _facts(did, history))
    return {str(fact): reasons[fact] for fact in sorted(reasons, key=key_bytes)}


def _known_effects(tx: RucioTransaction, facts: set[Fact], differences: list[Difference]) -> dict[str, Effect]:
    """Returns the effect here, and that at the peers while the last change is in no log."""
    effects = {}
    if any(difference.standing in (UNHEARD, UNPUBLISHED) for difference in differences):
        unpublished = Effect(UNKNOWN, "a change here is not published yet")
        effects = {instance.name: unpublished for instance in tx.charter.instances}
    is_parked = parked.coded_reasons(tx.connection, facts, schema.parked.c.kind != BatchKind.LEFTOVER.value)
    if is_parked or waiting_states.among(tx.connection, facts):
        return {**effects, tx.me.name: Effect(STORED, "rows are parked or postponed here")}
    return {**effects, tx.me.name: Effect(IN_EFFECT)}
