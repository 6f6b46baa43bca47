"""Says why a change has not arrived yet, and what the operator can do. Every command that reports
on waiting changes asks `Waits.why`, so all give the same answer.

When a user at atlas attaches a file to a public dataset, the change takes this way to cms. It can
wait at each arrow:

    rows at atlas ──capture──► outbox ──sign──► logs ──exchange──► logs ──apply──► rows at cms
                  └───────── OUTGOING ────────┘      └─────────── INCOMING ──────────┘

This module reads only what nodes have stored in the database, so it works on any host, and while no
node runs. If it cannot tell whether a cause concerns a DID, it names the cause anyway.

The comments of `Cause` explain each cause.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from enum import Enum
from functools import cached_property
from shlex import quote
from typing import NamedTuple, Optional

from sqlalchemy import Table, func, literal, select

from nsync.common.clocks import wall_ms
from nsync.common.wording import by_sentence, counted
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did, Fact, Rse, Scope, did_of, ends_of, key_bytes, scope_of
from nsync.errors import DamagedSegment
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import replica_marks
from nsync.rucio_bridge.capture import audit, triggers
from nsync.rucio_bridge.capture.outbox import facts_in
from nsync.rucio_bridge.diagnosis.extent import Extent, within, writers_of
from nsync.rucio_bridge.outgoing.stated import StatedFacts
from nsync.rucio_bridge.status import changed_fields, parked, waiting_states, withdrawal_parts
from nsync.rucio_bridge.status.parked import ParkedFact
from nsync.store import comparisons, misread_options, schema, withheld
from nsync.store.logs import progress, retries
from nsync.store.parked_codes import ERROR_ADVICE, LOCK_ADVICE, BatchKind, Reason, ReasonCode
from nsync.store.peers import peer_table, running_nodes
from nsync.store.peers.peer_record import PeerRecord
from nsync.store.peers.running_nodes import SILENT_MS_MAX
from nsync.store.sql.long_keys import key_in
from nsync.store.sql.queries import chunks
from nsync.store.withheld import Withheld

OUTBOX_MAX = 100_000
"""How many names in the outbox are read. If there are more, any fact may be among them."""
SEARCHED_MAX = 20_000
"""Up to how many withheld, parked or postponed facts are searched for the content of a large DID.
That takes a second."""
CAUSES_MAX = 3
"""How many of the facts that block a parked batch are named."""
OLD_ANSWERS = "no node works on this database, so the information on other instances is out of date"


class Cause(str, Enum):
    """Says why a fact waits. The values are public, and `nsync status` uses the same codes."""

    # On the way out:
    UNCAPTURED = "not-captured"  # no trigger has reported the change of the row
    UNSIGNED = "not-signed"  # the node has yet to publish the change
    MISREAD = "wrong-option"  # an option that limits sharing is mistyped
    UNCONFIRMED = "unconfirmed"  # nobody has found the bytes of a restored replica
    PAUSED = "too-many"  # the change would share more files than `publish_max` allows
    NO_HOME = "outside-prefixes"  # the scope is outside the prefixes of this organisation
    BEFORE_GRANT = "before-grant"  # the change is older than the permission to publish it
    DOUBTFUL = "doubtful"  # the value may be private, and the operator must decide
    WITHHELD = "withheld"  # any other reason for which a row cannot be published
    # On the way in:
    AT_HOME = "withheld-at-home"  # the home of a foreign collection withholds some of it
    UNRECEIVED = "not-received"  # another instance has changes that are not here, or may have some
    RETRIED = "retried-changeset"  # a received changeset fails again and again
    ROLLED_BACK = "rolled-back"  # received changes wait because the node itself fails
    UNAPPLIED = "not-applied"  # received changes are stored, and not written yet
    PARKED = "parked"  # the fact does not fit this Rucio
    TWIN = "twin"  # a private row here has the name of the shared DID
    HIDDEN = "hidden"  # the operator has taken the foreign DID out of this Rucio
    BEHIND_PARKED = "waits"  # the fact fits, but waits for a parked one
    POSTPONED = "postponed"  # a PUBLIC state waits until the node has caught up, or a record id until it fits
    LEFTOVER = "kept-row"  # the fact is no longer shared, but something here needs its row


_OF_WITHHELD = {
    **dict.fromkeys(withheld.FIXES, Cause.WITHHELD),
    withheld.TOO_MANY: Cause.PAUSED,
    withheld.NO_HOME: Cause.NO_HOME,
    withheld.BEFORE_GRANT: Cause.BEFORE_GRANT,
    withheld.DOUBTFUL: Cause.DOUBTFUL,
}
"""The cause for each code of `store.withheld`."""
WITHHOLDING = frozenset(_OF_WITHHELD.values())
"""The causes of the rows that `store.withheld` lists."""
OUTGOING = WITHHOLDING | {Cause.UNCAPTURED, Cause.UNSIGNED, Cause.MISREAD, Cause.UNCONFIRMED}
"""The causes for which the rows here say more than the logs."""
OF_LOGS = frozenset({Cause.UNRECEIVED, Cause.RETRIED, Cause.ROLLED_BACK, Cause.UNAPPLIED})
"""The causes for which the logs of others say more than the catalogue here."""
PARKING = frozenset({Cause.PARKED, Cause.TWIN, Cause.HIDDEN, Cause.BEHIND_PARKED, Cause.LEFTOVER})
"""The causes of the rows that `parked` lists."""
INCOMING = OF_LOGS | PARKING | {Cause.AT_HOME, Cause.POSTPONED}
"""The causes for which the rows here lack changes of other instances."""


class Wait(NamedTuple):
    """Describes one reason for which a fact waits, with advice."""

    cause: Cause
    reason: str
    advice: str
    """What to do, in words."""
    command: str
    """The next command. It only reads, unless `advice` says when to run it."""
    fact: Optional[Fact] = None
    """None if the reason holds for many facts."""
    row: Optional[Withheld] = None
    """The listed row, for the causes in WITHHOLDING."""
    batch: str = ""
    """The name of the batch, for the causes in PARKING."""

    def as_json(self) -> dict[str, Optional[str]]:
        """Returns the reason as `--json` prints it."""
        about = None if self.fact is None else str(self.fact)
        return {
            "code": self.cause.value,
            "about": about,
            "reason": self.reason,
            "fix": self.advice,
            "command": self.command,
        }

    @property
    def is_passing(self) -> bool:
        """Tells whether this cause usually ends without an operator."""
        return self.cause in (Cause.UNSIGNED, Cause.UNRECEIVED, Cause.UNAPPLIED, Cause.POSTPONED)

    def lines(self, more: int = 0) -> str:
        """Returns the reason for people, and below it what to do. `more` waits are like it."""
        others = f"\n  and {more} more like it" if more else ""
        to_do = self.advice if self.command in self.advice else f"{self.advice}\n  next: {self.command}"
        return f"{self.cause.value}: {by_sentence(str(self))}{others}\n  to do: {to_do}"

    def __str__(self) -> str:
        if self.row is not None:
            return str(self.row)
        is_named = self.fact is None or self.reason.startswith(f"{self.fact} ")
        return self.reason if is_named else f"{self.fact}: {self.reason}"


def withheld_codes(cause: Cause) -> list[str]:
    """Returns the codes of `store.withheld` that have this cause."""
    return [code for code, its_cause in _OF_WITHHELD.items() if its_cause is cause]


class Waits:
    """Finds the reasons for which facts wait, within one snapshot of the database. It writes
    nothing."""

    def __init__(self, tx: RucioTransaction, now_ms: Optional[int] = None) -> None:
        self._tx, self._connection = tx, tx.connection
        self._now_ms = wall_ms() if now_ms is None else now_ms

    def why(
        self, extent: Optional[Extent] = None, causes: Collection[Cause] = tuple(Cause), page: int = 1000
    ) -> Iterator[Wait]:
        """Yields the reasons for which the facts of `extent` wait, in the order of a change's way.

        Without `extent`, it is about all facts of this instance. Only reasons with one of `causes`
        are looked for. Long lists are read while the caller uses them, `page` rows at once.
        """
        codes = [code for code, cause in _OF_WITHHELD.items() if cause in causes]
        # Each source is a generator, so it reads nothing unless one of its causes is asked for.
        sources: Iterable[tuple[Collection[Cause], Iterator[Wait]]] = (
            (WITHHOLDING, self._withheld(extent, codes, page)),
            ([Cause.MISREAD], self._misread(extent)),
            ([Cause.UNSIGNED], self._unsigned(extent)),
            ([Cause.UNCAPTURED], self._uncaptured(extent)),
            (OUTGOING - WITHHOLDING, self._unpublished(extent)),
            ([Cause.AT_HOME], self._withheld_at_home(extent)),
            ([Cause.UNRECEIVED], self._unreceived(extent)),
            ([Cause.RETRIED], self._retried(extent)),
            ([Cause.ROLLED_BACK, Cause.UNAPPLIED], self._unapplied(extent)),
            (PARKING, self._all_parked(causes) if extent is None else self._parked(extent)),
            ([Cause.POSTPONED], self._postponed(extent)),
            ([Cause.UNRECEIVED], self._perhaps_unreceived(extent)),  # last, since a certain cause says more
        )
        for its_causes, waits in sources:
            if any(cause in causes for cause in its_causes):
                yield from (wait for wait in waits if wait.cause in causes)

    # ---- on the way out

    def _withheld(self, extent: Optional[Extent], codes: Collection[str], page: int) -> Iterator[Wait]:
        """Yields the withheld facts and values that have one of `codes`.

        For example, atlas makes a dataset PUBLIC that has more files than `publish_max` allows.
        """
        if extent is None:
            yield from map(_withheld_wait, withheld.listing(self._connection, codes, page))
            return
        if not withheld.codes(self._connection):
            return
        facts = set(extent.facts)
        if extent.did is not None and extent.did in self._tx.catalogue.entries([extent.did]):
            facts -= extent.above  # the DID is shared, so a withheld collection above it does no harm
        elif extent.did is not None:
            facts.add(Scope(extent.did.scope))  # the DID is not shared, perhaps because of its scope
        rows = withheld.of(self._connection, facts)
        if not extent.is_listed and self._is_too_long_to_search(schema.withheld):
            yield _cannot_tell(Cause.WITHHELD, "withheld", "nsync did withheld")
        elif not extent.is_listed:
            # The content is too large to be read, so each withheld fact is followed upwards.
            other_rows = [row for row in withheld.listing(self._connection, codes) if row.fact not in facts]
            for others in chunks(other_rows):
                inside = within(self._tx, extent, (row.fact for row in others)) - extent.above
                rows += [row for row in others if row.fact in inside]
        yield from (_withheld_wait(row) for row in rows if not extent.ignores(row.fact, row.field))

    def _misread(self, extent: Optional[Extent]) -> Iterator[Wait]:
        """Yields the mistyped options that stop the node from publishing (R7.24).

        The node does not list the facts that it leaves out for such an option. So the option may
        concern any extent that is not listed. For a listed one, `_unpublished` names the facts.
        """
        if extent is None or not extent.is_listed:
            yield from self._misread_options

    def _unsigned(self, extent: Optional[Extent]) -> Iterator[Wait]:
        """Yields the local changes that the node knows of, and has yet to publish."""
        if extent is None:
            if count := self._count(schema.outbox, OUTBOX_MAX):
                yield self._wait_for_node(Cause.UNSIGNED, f"{counted(count, 'local change')} not published yet")
            return
        if extent.did is None:
            return
        if self._outbox is None:
            yield self._wait_for_node(Cause.UNSIGNED, f"over {OUTBOX_MAX:,} local changes are not published yet")
        for captured in chunks(list(self._outbox or ())):
            yield from map(self._captured_wait, sorted(within(self._tx, extent, captured), key=key_bytes))
        # A large withdrawal, or its undo, is published in several changesets: its *parts*.
        parts = withdrawal_parts.collections_by_description(self._connection)
        # Only the logs still say what an erased collection has held.
        above = StatedFacts(self._tx).ancestors(extent.did) if parts else set()
        for description, collections in parts.items():
            if above & collections or within(self._tx, extent, collections):
                yield self._wait_for_node(Cause.UNSIGNED, f"{description}, part by part")

    def _uncaptured(self, extent: Optional[Extent]) -> Iterator[Wait]:
        """Yields why the outbox may lack changes of a DID whose content is too large to be
        compared."""
        if extent is None or extent.did is None or extent.is_listed:
            return
        command = f"nsync diff {quote(extent.did.scope)}"
        if triggers.missing(self._connection):
            reason = "no triggers report changes here, and its content is too large to be compared"
            yield Wait(Cause.UNCAPTURED, reason, "raise --limit, or compare its whole scope", command)
        roots = audit.waiting_roots(self._connection)
        if self._is_audited(extent.did, periodic_too=False) and (roots is None or within(self._tx, extent, roots)):
            yield self._wait_for_node(Cause.UNCAPTURED, "an audit has yet to look for changes of its content")

    def _unpublished(self, extent: Optional[Extent]) -> Iterator[Wait]:
        """Yields one reason for each fact whose row is known to say more than the logs.

        For example, an administrator at atlas has changed a row while the triggers were off. It is
        not in the outbox and no audit is requested, so the advice is to request one.
        """
        facts = () if extent is None else extent.unpublished
        unconfirmed = replica_marks.unconfirmed_among(self._tx.rows, facts) if facts else ()
        for fact in facts:
            if self._is_captured(fact):
                yield self._captured_wait(fact)
            elif self._misread_options:
                yield self._misread_options[0]._replace(fact=fact)
            elif self._is_audited(fact):
                yield self._wait_for_node(Cause.UNSIGNED, "it waits for an audit", fact)
            elif fact in unconfirmed:
                reason = "its row was restored from a backup or a log, and nobody has found its bytes yet"
                yield Wait(Cause.UNCONFIRMED, reason, "'nsync did confirm' looks for them", "nsync did confirm", fact)
            else:
                advice = "'nsync bridge audit' lets the node publish what the row says; or change the row back in Rucio"
                yield Wait(
                    Cause.UNCAPTURED,
                    "it was changed in this Rucio, and no trigger has reported that",
                    advice,
                    "nsync bridge audit",
                    fact,
                )

    def _captured_wait(self, fact: Fact) -> Wait:
        return self._wait_for_node(Cause.UNSIGNED, "it was changed here, and the node has not published that yet", fact)

    def _is_captured(self, fact: Fact) -> bool:
        """Tells whether the outbox may name a fact, or a DID or RSE that the fact links."""
        return self._outbox is None or not self._outbox.isdisjoint((fact, *ends_of(fact)))

    def _is_audited(self, fact: Fact, periodic_too: bool = True) -> bool:
        """Tells whether a requested audit covers the scope of a fact."""
        scopes = {scope for scope, kind in self._audits if periodic_too or kind != audit.AuditKind.PERIODIC}
        return None in scopes or scope_of(fact) in scopes

    @cached_property
    def _audits(self) -> list[tuple[Optional[str], str]]:
        """Returns the scope and the kind of each requested audit. The scope None stands for all."""
        marks = select(schema.audit.c.scope, schema.audit.c.kind).distinct()
        return [(mark.scope, mark.kind) for mark in self._connection.execute(marks)]

    @cached_property
    def _outbox(self) -> Optional[set[Fact]]:
        """Returns the facts that the outbox names; None if there are too many."""
        if self._count(schema.outbox, OUTBOX_MAX + 1) > OUTBOX_MAX:
            return None
        box = schema.outbox.c
        rows = self._connection.execute(select(box.kind, box.a, box.b, box.c, box.d).distinct())
        return facts_in(self._tx, list(map(tuple, rows)))

    @cached_property
    def _misread_options(self) -> list[Wait]:
        problems = misread_options.stored(self._connection).values()
        return [Wait(Cause.MISREAD, problem, misread_options.WAITING, "nsync status") for problem in problems]

    # ---- on the way in

    def _withheld_at_home(self, extent: Optional[Extent]) -> Iterator[Wait]:
        """Yields a reason if the home of a foreign collection has published that it withholds some
        of it (R7.9). Only the operator there can say more."""
        if extent is None or extent.did is None or self._tx.charter.is_home(self._tx.me, extent.did.scope):
            return
        verdict = comparisons.verdicts(self._connection, [extent.did]).get(extent.did)
        if verdict is not None and verdict.cause == comparisons.WITHHELD:
            command = f"nsync did status {quote(str(extent.did))}"
            yield Wait(
                Cause.AT_HOME, verdict.text, f"ask {verdict.who or 'its home'} to run '{command}' there", command
            )

    def _unreceived(self, extent: Optional[Extent]) -> Iterator[Wait]:
        """Yields why changes of the home of a foreign DID are missing in the logs here.

        For a DID of atlas at cms: the exchange with atlas fails, or a peer has reported a longer
        log of atlas than cms has.
        """
        tx = self._tx
        if extent is None or extent.did is None or tx.charter.is_home(tx.me, extent.did.scope):
            return
        home = tx.charter.home(extent.did.scope)
        records = peer_table.load(self._connection)
        ahead = self._logs_ahead(records)
        failing = {record.name: record.reason for record in records if record.failures}
        for instance in () if home is None else home.instances:
            if instance.name in failing and not instance.is_closed:
                reason = f"the exchange with {instance.name} fails: {failing[instance.name]}"
                yield Wait(Cause.UNRECEIVED, reason, "repair the exchange", f"nsync peer ping {instance.name}")
            elif any(key.author in ahead for key in instance.keys):
                yield self._wait_for_node(Cause.UNRECEIVED, f"{instance.name} has changes that are not here yet")

    def _logs_ahead(self, records: Sequence[PeerRecord]) -> set[bytes]:
        """Returns the authors of the logs of which a peer has reported more than is stored here."""
        tx = self._tx
        stored = {(head.author, head.seq) for head in tx.stored_heads()}
        ahead = set()
        for reported in progress.believed_heads(records, tx.charter):
            if tx.branches.is_finished(reported.author):
                continue
            if all(seq < reported.seq for author, seq in stored if author == reported.author):
                ahead.add(reported.author)
        return ahead

    def _perhaps_unreceived(self, extent: Optional[Extent]) -> Iterator[Wait]:
        """Yields why nobody here can tell whether the home of a foreign DID has further changes.

        For a DID of atlas at cms: no node runs at cms, so its knowledge of atlas is old. Or atlas
        has reported that it has unfinished work.
        """
        tx = self._tx
        if extent is None or extent.did is None:
            return
        home = tx.charter.home(extent.did.scope)
        if home is None or home.name == tx.me.organisation:
            return
        if self.are_answers_old:
            advice = "start the node, or ask again directly after 'nsync serve --run-once'"
            yield Wait(Cause.UNRECEIVED, OLD_ANSWERS, advice, "nsync status")
            return
        names = {instance.name for instance in home.instances if not instance.is_closed}
        for peer in peer_table.load(self._connection):
            if peer.name not in names or peer.failures:  # `_unreceived` names a failing exchange
                continue
            if peer.compared is not None and peer.compared.pending:
                reason = f"{peer.name} reports unfinished work, so it may have changes that are not published yet"
                command = f"nsync did status {quote(str(extent.did))}"
                yield Wait(Cause.UNRECEIVED, reason, f"if this lasts, ask {peer.name} to run '{command}'", command)

    def _retried(self, extent: Optional[Extent]) -> Iterator[Wait]:
        """Yields the logs whose next changeset fails again and again, which stops all later
        ones."""
        for author, refusal in self._unfinished_logs(extent).items():
            if refusal:
                continue
            error = retries.reason(self._connection, author)
            if error is not None:
                reason = (
                    f"the next changeset of {self._tx.charter.name_of(author)} fails repeatedly and is being retried,"
                    f" so its later changesets wait: {error}"
                )
                yield Wait(Cause.RETRIED, reason, "remove that cause; the node retries by itself", "nsync doctor")

    def _unapplied(self, extent: Optional[Extent]) -> Iterator[Wait]:
        """Yields the other logs that have changesets which are stored here, but not applied."""
        for author, refusal in self._unfinished_logs(extent).items():
            name = self._tx.charter.name_of(author)
            if refusal:
                reason = f"nothing more of {name} is applied: {refusal}"
                yield Wait(Cause.UNAPPLIED, reason, f"{name} must begin a new log", "nsync status")
            elif retries.reason(self._connection, author) is None:
                reason = self._waiting_changesets.get(author) or f"changes of {name} are stored, and not applied yet"
                yield self._wait_for_node(Cause.ROLLED_BACK if self._node_failure else Cause.UNAPPLIED, reason)

    def _unfinished_logs(self, extent: Optional[Extent]) -> dict[bytes, Optional[str]]:
        """Returns the authors whose logs have unapplied changes that may concern `extent`. Each
        comes with the reason for which its log is refused; None if it is not."""
        tx = self._tx
        logs: dict[bytes, Optional[str]] = {}
        if extent is not None and extent.did is None:
            return logs
        writers = None if extent is None else writers_of(tx, extent)
        for branch in tx.branches.by_id.values():
            instance = tx.charter.by_author(branch.author)
            if branch.applied == branch.last or instance is None or tx.branches.is_finished(branch.author):
                continue
            if writers is None or instance.name in writers:
                logs[branch.author] = branch.refused
        return logs

    @cached_property
    def _waiting_changesets(self) -> Mapping[bytes, str]:
        """Returns for each author the reason for which its next changeset cannot be applied yet."""
        try:
            return self._tx.waiting_reasons(self._now_ms)
        except DamagedSegment:  # 'nsync status' names it
            return {}

    def _all_parked(self, causes: Collection[Cause]) -> Iterator[Wait]:
        """Yields all parked facts of this instance: first the facts that do not fit, then the facts
        that wait for them, and last the leftovers."""
        session = self._tx.session
        if not {Cause.PARKED, Cause.TWIN, Cause.HIDDEN}.isdisjoint(causes):
            rows = parked.by_reason(session, causes=True)
            yield from (of_parked(row) for row in rows if row.kind is not BatchKind.LEFTOVER)
        if Cause.BEHIND_PARKED in causes:
            rows = parked.by_reason(session, causes=False)
            yield from (of_parked(row) for row in rows if row.kind is not BatchKind.LEFTOVER)
        if Cause.LEFTOVER in causes:
            yield from map(of_parked, parked.leftovers(session))

    def _parked(self, extent: Extent) -> Iterator[Wait]:
        """Yields the parked facts of `extent`: first the facts that do not fit, and then the facts
        that wait for them.

        For example, atlas publishes two datasets in one changeset, and the first does not fit at
        cms. A report on the second names the first too, since that is what the operator must mend.
        """
        session = self._tx.session
        if not parked.has_any(session):
            return
        facts = set(extent.facts)
        if not extent.is_listed and self._is_too_long_to_search(schema.parked):
            yield _cannot_tell(Cause.PARKED, "parked", "nsync conflict list")
        elif not extent.is_listed:
            for others in chunks([row.fact for row in parked.listing(session)]):
                facts |= within(self._tx, extent, others)
        waits: dict[Fact, Wait] = {}
        for batch, its_facts in parked.by_batch(session, facts - extent.above).items():
            reasons = parked.coded_reasons(self._connection, its_facts)
            only_waiting = {fact for fact, reason in reasons.items() if reason.code is ReasonCode.WAITS}
            if extent.did is not None and only_waiting == its_facts and batch.kind is not BatchKind.LEFTOVER:
                # The DID only waits for others in its batch, so the report names these too.
                reasons.update(parked.causes(session, batch, CAUSES_MAX))
            for fact in sorted(reasons, key=key_bytes):
                waits[fact] = _parked_wait(fact, batch.name, batch.kind, reasons[fact], fact not in only_waiting)
        yield from sorted(waits.values(), key=lambda wait: wait.cause is Cause.BEHIND_PARKED)

    def _postponed(self, extent: Optional[Extent]) -> Iterator[Wait]:
        """Yields the PUBLIC states that wait until the node has caught up (R7.21), and the record
        ids that do not fit."""
        if extent is None:
            if count := waiting_states.count(self._connection):
                reason = f"{counted(count, 'record')} postponed until this node has caught up with its peers"
                yield self._wait_for_node(Cause.POSTPONED, reason)
            return
        facts = {fact for fact in extent.facts if isinstance(fact, Did)}
        if not extent.is_listed and self._is_too_long_to_search(schema.unwritten):
            yield _cannot_tell(Cause.POSTPONED, "postponed", "nsync status")
        elif not extent.is_listed:
            rows = self._connection.execute(select(schema.unwritten).where(schema.unwritten.c.reason.is_not(None)))
            postponed = [did_of(key_in(row)) for row in rows]
            facts.update(map(did_of, within(self._tx, extent, postponed)))
        for did, reasons in changed_fields.fields_of(self._connection, facts).items():
            state_reason, record_id_reason = reasons.get(fields.OPENDATA), reasons.get(fields.RECORD)
            if state_reason:
                yield self._wait_for_node(Cause.POSTPONED, state_reason, did)
            if record_id_reason and did not in extent.above:
                advice = "the node writes the record id once it fits"
                yield Wait(Cause.POSTPONED, record_id_reason, advice, "nsync diff", did)

    # ---- the node

    def _wait_for_node(self, cause: Cause, reason: str, fact: Optional[Fact] = None) -> Wait:
        """Returns a wait that a working node ends by itself. The advice says whether the node
        works."""
        me = self._tx.me
        if cause in OUTGOING and (me.is_closed or self._tx.charter.key_of(me.author) is None):
            advice, command = "nothing is signed, since the key of this instance is revoked", "nsync status"
        elif not self._nodes:
            advice, command = "no node works on this database: start it, or see why with 'nsync status'", "nsync status"
        elif self._node_failure:
            advice, command = f"remove the cause for which the node fails: {self._node_failure}", "nsync doctor"
        else:
            advice, command = "wait for the node. If this lasts, 'nsync status' says why", "nsync status"
        return Wait(cause, reason, advice, command, fact)

    @cached_property
    def are_answers_old(self) -> bool:
        """Tells whether the stored answers of the peers are too old to rely on.

        A running node renews them all the time, so they are old as soon as it stops. `nsync serve
        --run-once` leaves no record of a node, and its answers count for SILENT_MS_MAX.
        """
        written_ms = max((record.written_ms for record in peer_table.load(self._connection)), default=None)
        if self._nodes or written_ms is None:
            return False
        stopped_nodes = running_nodes.load(self._connection)
        is_from_stopped_node = any(written_ms - node.seen_ms < SILENT_MS_MAX for node in stopped_nodes)
        return is_from_stopped_node or self._now_ms - written_ms >= SILENT_MS_MAX

    @cached_property
    def _nodes(self) -> list[running_nodes.NodeRecord]:
        """Returns the nodes that work on this database now."""
        dialect = self._connection.dialect.name
        return [node for node in running_nodes.load(self._connection) if node.works(self._now_ms, dialect)]

    @property
    def _node_failure(self) -> str:
        """Returns the problem that a running node reports; empty if none does."""
        return next((node.problem for node in self._nodes if node.problem), "")

    def _is_too_long_to_search(self, table: Table) -> bool:
        return self._count(table, SEARCHED_MAX + 1) > SEARCHED_MAX

    def _count(self, table: Table, most: int) -> int:
        """Counts the rows of a table, and stops at `most`."""
        rows = select(literal(1)).select_from(table).limit(most).subquery()
        return self._connection.execute(select(func.count()).select_from(rows)).scalar_one()


def of_parked(row: ParkedFact) -> Wait:
    """Returns the wait of a parked fact that the caller has read, or has only tried to write."""
    return _parked_wait(row.fact, row.batch, row.kind, Reason(row.code, row.reason), row.is_cause)


def _parked_wait(fact: Fact, batch: str, kind: BatchKind, reason: Reason, is_cause: bool) -> Wait:
    """Returns the wait of a parked fact. The advice is short, since most stored reasons say
    themselves how to remove them. `is_cause`: the fact itself does not fit."""
    cause, text, command = Cause.PARKED, reason.text, f"nsync conflict show {quote(batch)}"
    if kind is BatchKind.LEFTOVER:
        cause, advice = Cause.LEFTOVER, "nothing; the row goes when nothing here needs it any more"
    elif not is_cause:
        cause, advice = Cause.BEHIND_PARKED, "nothing; it is written with the row that it waits for"
    elif kind is BatchKind.HIDDEN:
        cause, command = Cause.HIDDEN, f"nsync did unhide {quote(str(fact))}"
        advice = f"nothing, unless you want it back: {command}"
    elif reason.code is ReasonCode.HIDDEN:  # the reason is from before 'nsync did unhide'
        text, advice, command = "it is no longer hidden", "a running node writes it within 30 s", "nsync status"
    elif reason.code is ReasonCode.TWIN:
        cause, advice = Cause.TWIN, "choose one of these ways, or leave both as they are"
    elif reason.code is ReasonCode.LOCKED:
        advice, command = LOCK_ADVICE, "nsync doctor"
    elif reason.code is ReasonCode.ERROR and not isinstance(fact, Rse):  # only RSEs are written one by one
        advice = ERROR_ADVICE
    elif kind is BatchKind.WHOLE:
        advice = f"remove the cause. Or 'nsync conflict accept \"{batch}\" --partial' writes the part that fits"
    else:
        advice = "remove the cause; the node tries again by itself"
    return Wait(cause, text, advice, command, fact, batch=batch)


def _withheld_wait(row: Withheld) -> Wait:
    command = row.allow_command if row.allow_command in row.fix else "nsync did withheld"
    return Wait(_OF_WITHHELD[row.code], row.reason, row.fix, command, row.fact, row)


def _cannot_tell(cause: Cause, state: str, command: str) -> Wait:
    """Returns the wait which says that too many facts are in `state` to search them."""
    reason = f"over {SEARCHED_MAX:,} rows are {state} here, which is too many to search them for its content"
    return Wait(cause, reason, "raise --limit above the size of its content, or read the whole list", command)
