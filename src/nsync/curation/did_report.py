"""Reports on one DID: its statements, why the catalogue shows what it shows, and which instances
have it. This serves `nsync log`, `nsync explain`, `nsync did status` and the dashboard.

Each function reads at most the `limit` newest ops, and raises NoStatements if there is nothing to
report.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import Any, NamedTuple, Optional

from nsync.common.wording import hint
from nsync.core.catalogue.entries import DidEntry
from nsync.core.catalogue.explain import Explanation
from nsync.core.catalogue.inventory import is_compared
from nsync.core.catalogue.readings import shown
from nsync.core.namespace import fields
from nsync.core.namespace.keys import PUBLIC, SUSPENDED, Did, Fact, fact_of
from nsync.curation import provenance
from nsync.curation.conflicts import conflict_json
from nsync.curation.did_list import can_be_stored
from nsync.curation.provenance import IN_EFFECT, STORED, UNKNOWN, DidHistory, DidProgress, Effect, StatementReport
from nsync.errors import NsyncError, some_of
from nsync.instance import names
from nsync.instance.names import no_doi, with_doi
from nsync.instance.open import snapshot
from nsync.records import doi
from nsync.records.description import describe
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.visibility import Audience
from nsync.rucio_bridge.completeness import CurrentVerdicts, NotPublic, current_sums, not_public
from nsync.rucio_bridge.diagnosis.drift import OUTRULED, Comparison, Difference
from nsync.rucio_bridge.diagnosis.extent import CONTENT_LINKS, Extent, of_did
from nsync.rucio_bridge.diagnosis.reasons import (
    INCOMING,
    OF_LOGS,
    OLD_ANSWERS,
    OUTGOING,
    PARKING,
    WITHHOLDING,
    Cause,
    Wait,
    Waits,
)
from nsync.rucio_bridge.status import outdated, public_containers
from nsync.rucio_bridge.sums import ReaderSums
from nsync.store import withdrawn, withheld
from nsync.store.catalogue import withdrawals
from nsync.store.comparisons import DUE, PARKED, WITHHELD, Verdict
from nsync.store.peers import peer_table
from nsync.store.sql.queries import using_indexes

WAITS_MAX = 200
"""Limits the reasons that a report names for each direction."""
TOLD_MAX = 3
"""Limits those that an error names."""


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
            del statement["line"]
        return {"did": str(self.did), "statements": statements, "cut": self.cut}


class DidExplained(NamedTuple):
    """The explanation of each field of a DID, and why parts of it are parked here."""

    did: Did
    explanations: list[Explanation]
    waits: list[Wait]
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
        parked = _parked(self.waits)
        return {"did": str(self.did), "opendata": self.opendata, "explanations": explanations, "parked": parked}


class DidStatus(NamedTuple):
    """Says which instances have the changes of a DID, and what this instance has of it."""

    did: Did
    instance: str
    progress: DidProgress
    shown: Optional[str]
    """Its type, size and checksums in the catalogue; None if the catalogue does not show it."""
    opendata: Optional[str]
    """PUBLIC, SUSPENDED, or None."""
    row: Optional[DidEntry]
    """What this Rucio has of it; None if it has no row."""
    waits: list[Wait]
    """Why changes of it or of its content wait here."""
    differences: list[Difference]
    verdict: Optional[Verdict]
    cut: bool
    """Tells whether there are older changesets."""
    title: str = ""
    doi: Optional[str] = None
    withdrawal: Optional[withdrawals.StatedWithdrawal] = None
    is_outdated: bool = False
    """Tells whether readers without an account lack it, since a change of it waits here (R9.4)."""
    not_public: Optional[NotPublic] = None
    """What readers do not get of a PUBLIC collection."""
    still_public: Mapping[Did, Sequence[Did]] = {}
    """The files of a SUSPENDED dataset that readers still get, with the records that have them."""
    containers: Mapping[Did, str] = {}
    """The PUBLIC containers that hold a SUSPENDED record, each with the advice that mends it."""

    @property
    def parked(self) -> dict[str, str]:
        """Returns the reasons of its parked facts."""
        return _parked(self.waits)

    @property
    def waits_explain_verdict(self) -> bool:
        """Tells whether the waits name the cause for which it is not complete."""
        explaining = {PARKED: PARKING, WITHHELD: WITHHOLDING | {Cause.AT_HOME}, DUE: {Cause.UNSIGNED}}
        causes = explaining.get(self.verdict.cause, ()) if self.verdict else ()
        return any(wait.cause in causes for wait in self.waits)

    @property
    def state_here(self) -> Optional[str]:
        """Returns the open-data state that users of this Rucio see. A parked DID may have the row
        of a private one."""
        return self.opendata if self.row is None or str(self.did) in self.parked else self.row.opendata

    @property
    def is_unpublished(self) -> bool:
        """Tells whether the peers lack a change that was made here."""
        return any(map(_keeps_from_peers, self.waits))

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
            "here": {"shown": self.shown, "row": self.row is not None, "parked": self.parked, "differences": drift},
            "comparison": self.verdict and self.verdict.as_json(),
            "not_public": self.not_public.parts if self.not_public else 0,
            "still_public": [
                {"did": str(file), "within": list(map(str, records))} for file, records in self.still_public.items()
            ],
            "public_containers": list(map(str, self.containers)),
            "withheld": [wait.row.as_json() for wait in self.waits if wait.row is not None],
            "waiting": [wait.as_json() for wait in self.waits],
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
            waits = list(Waits(tx).why(Extent(_facts(did, history)), PARKING))
            return DidExplained(did, explanations, waits, state)
    stated = sorted({str(key[1]) for key in history.keys if key[2:] == tuple(did)})
    other_fields = f"; these were: {', '.join(stated)}" if stated else ""
    raise NoStatements(f"the field {field!r} of {did} was never set{other_fields}{hint(field or '', stated)}")


def status(did: Did, limit: int) -> DidStatus:
    """Returns which instances have the changes of `did`, and whether it is complete here."""
    with snapshot() as tx:
        return _status(tx, did, _history(tx, did, limit), limit)


def status_and_log(did: Did, limit: int) -> tuple[DidStatus, DidLog]:
    """Returns both reports, from the same snapshot."""
    with snapshot() as tx:
        history = _history(tx, did, limit)
        return _status(tx, did, history, limit), _log(tx, did, history)


def _history(tx: RucioTransaction, did: Did, limit: int) -> DidHistory:
    history = provenance.did_history(tx.catalogue, did, limit)
    if not history.keys:
        raise NoStatements(_why_unknown(tx, did))
    return history


def _why_unknown(tx: RucioTransaction, did: Did) -> str:
    """Says why no statement about a DID is here: it waits, it was never shared, or it has not
    arrived."""
    extent, waits = of_did(tx, did, links_max=0), Waits(tx)
    home, row = tx.charter.home(did.scope), tx.rows.read_states([did]).get(did)
    beginning, is_own = f"{did} is not in the shared namespace here", tx.charter.is_home(tx.me, did.scope)

    # Without a row here, nothing of it can wait to leave. Its content does not keep it back.
    extent, causes = extent._replace(facts={did, *extent.above, *tx.rows.links_above([did])}, is_listed=True), INCOMING
    found = list(islice(waits.why(extent, causes if row is None else causes | OUTGOING), TOLD_MAX))
    is_only_in_doubt = all(wait.cause is Cause.UNRECEIVED for wait in found)  # nothing says that it exists
    if is_only_in_doubt and withdrawn.among(tx.connection, [did, *extent.above]):
        return f"{beginning}: it, or a collection that contains it, is withdrawn; see 'nsync did withdrawn'"
    if row is not None and is_only_in_doubt and _is_meant_to_be_shared(tx, did, extent):
        found += list(waits.why(Extent([did], unpublished=[did]), OUTGOING))
    whose = "no member owns its scope" if home is None else f"its home is {home.name}"
    if is_only_in_doubt and (missing := names.no_did(tx.connection, tx.charter, did)):
        whose += f"; {missing}"
    if found:
        return "\n".join([f"{beginning}; {whose}", *(wait.lines() for wait in found)])

    if row is not None and is_own:
        state = "SUSPENDED" if row.opendata == SUSPENDED else "DRAFT, or not open data,"
        return (
            f"{beginning}: it is {state} in this Rucio, and was never shared. It is shared when it, or a collection "
            "that contains it, is PUBLIC, or when its scope is in [nsync] shared_scopes"
        )
    ask = "" if is_own or home is None else f". Run this command at {home.name}: it says why the DID is not shared"
    return f"{beginning}; {whose}{ask}"


def _is_meant_to_be_shared(tx: RucioTransaction, did: Did, extent: Extent) -> bool:
    states = tx.rows.read_states([did, *extent.above]).values()
    is_in_shared_scope = did.scope in Comparison(tx).sharing.scopes
    return is_in_shared_scope or any(state.opendata == PUBLIC for state in states)


def _log(tx: RucioTransaction, did: Did, history: DidHistory) -> DidLog:
    return DidLog(did, provenance.statement_reports(tx.catalogue, history), history.cut)


def _status(tx: RucioTransaction, did: Did, history: DidHistory, limit: int = 0) -> DidStatus:
    entry = tx.catalogue.entries([did]).get(did)
    assert entry is None or isinstance(entry, DidEntry)
    stated = _facts(did, history)
    extent, comparison = of_did(tx, did, stated, max(limit, CONTENT_LINKS)), Comparison(tx)
    waits = [*islice(comparison.waits.why(extent, OUTGOING), WAITS_MAX)]
    # Content is compared only to find what no list has. New content can be of any size.
    compared = stated if any(map(_keeps_from_peers, waits)) else extent.facts
    differences = [
        difference
        for difference in comparison.differences_of(compared)
        if not extent.ignores(difference.fact, difference.field)
    ]
    waits += [difference.wait for difference in differences if difference.wait is not None]
    waits = [*islice(dict.fromkeys(waits), 2 * WAITS_MAX), *islice(comparison.waits.why(extent, INCOMING), WAITS_MAX)]
    effects = _known_effects(tx, did, waits, differences, comparison.waits.are_answers_old)
    verdict = None if entry is None else CurrentVerdicts(tx)({did: entry}).get(did)
    is_summed = is_compared(entry) and verdict is not None and verdict.cause != DUE
    is_suspended = entry is not None and entry.opendata == SUSPENDED
    return DidStatus(
        did=did,
        instance=tx.me.name,
        progress=provenance.did_progress(tx, extent, history, peer_table.load(tx.connection), effects),
        shown=None if entry is None else shown(entry.identity),
        opendata=None if entry is None else entry.opendata,
        differences=differences,
        row=row if isinstance(row := tx.rows.read([did]).get(did), DidEntry) else None,
        waits=waits,
        verdict=verdict,
        cut=history.cut,
        title="" if entry is None else describe(entry.document, entry.metadata).title,
        doi=None if entry is None else entry.doi,
        withdrawal=withdrawals.covering(tx.catalogue, [did]).get(did),
        is_outdated=bool(outdated.among(tx.connection, [did])),
        not_public=not_public(current_sums(tx, kind=ReaderSums), did) if is_summed else None,
        still_public=_still_public(tx, did) if is_suspended else {},
        containers=public_containers.of_taken_back(tx, did) if is_suspended else {},
    )


def _still_public(tx: RucioTransaction, dataset: Did) -> dict[Did, list[Did]]:
    """Returns the files that stay readable through another record, such as a newer version."""
    with using_indexes(tx.connection):
        located = tx.visibility(Audience.READER).above_each(link.child for link in tx.rows.links_in([dataset]))
    return {did: file.within for did, file in sorted(located.items()) if file.did_type == fields.FILE and file.within}


def _facts(did: Did, history: DidHistory) -> set[Fact]:
    """Returns the DID with its attachments and replicas."""
    return {did, *map(fact_of, history.keys)}


def _parked(waits: Iterable[Wait]) -> dict[str, str]:
    return {str(wait.fact): wait.reason for wait in waits if wait.cause in PARKING and wait.fact is not None}


def _keeps_from_peers(wait: Wait) -> bool:
    """Tells whether the peers lack something for this reason. They are meant to lack what is
    withdrawn or doubtful."""
    return wait.cause in OUTGOING and (wait.row is None or wait.row.code not in (withheld.WITHDRAWN, withheld.DOUBTFUL))


def _is_outruled(difference: Difference) -> bool:
    """Tells whether the peers lack a change that is published. Open data stay closed for them on
    purpose (R6.5)."""
    return difference.standing == OUTRULED and (difference.field, difference.row) != (fields.CLOSED, False)


def _known_effects(
    tx: RucioTransaction, did: Did, waits: list[Wait], differences: list[Difference], are_answers_old: bool
) -> dict[str, Effect]:
    """Returns the effect here, and that at the peers if their reports cannot tell it."""
    # Where the home's last change is not known, nobody is known to have it.
    of_home = () if tx.charter.is_home(tx.me, did.scope) else (*OF_LOGS, Cause.AT_HOME)
    unsent = [str(wait) for wait in waits if _keeps_from_peers(wait) or wait.cause in of_home]
    unsent += [
        f"a change of {found.fact} that was made here waits for the home of its scope, or has lost a conflict"
        for found in differences
        if _is_outruled(found)
    ]
    if are_answers_old:
        unsent.append(OLD_ANSWERS)
    effects = {instance.name: Effect(UNKNOWN, unsent[0]) for instance in tx.charter.instances} if unsent else {}
    unwritten = next((wait for wait in waits if wait.cause in INCOMING - {Cause.LEFTOVER}), None)
    if unwritten is None:
        lifted = next((found.fact for found in differences if found.is_lifted_suspension), None)
        here = Effect(STORED, f"{lifted} was made PUBLIC again in this Rucio") if lifted else Effect(IN_EFFECT)
        return {**effects, tx.me.name: here}
    state = UNKNOWN if unwritten.cause in (Cause.AT_HOME, Cause.UNRECEIVED) else STORED
    return {**effects, tx.me.name: Effect(state, str(unwritten))}
