"""Plays histories with redactions on three real Rucio databases, and judges each act (R5.10).

    atlas    is the home of the record d with the files f0 and f1, and has imported the record i
    cms      is a grantee
    belle2   had registered f0 itself, and keeps the key `contact` private

Each value has a mark of its own. `tests.models.reference.redaction` reads the segments as they were
signed, and says what must hold for each member that is not away:

1. Its logs have exactly the marks that no approved order has chosen, and no other table has more.
2. Its Rucio shows what it would without a redaction. Only a writer's row may keep a barred value.
3. It signs no value that it knows to be barred, no document with such a key, and never `{}`.
4. The home does not call it done while a covered field has a value there that is not shown.
"""

from __future__ import annotations

import json
import random
import re
from collections import defaultdict
from dataclasses import dataclass, field
from itertools import count

from nsync.core.charter import open_orders
from nsync.core.charter.charter import redactions_in
from nsync.core.charter.documents import Document
from nsync.core.charter.redactions import Order
from nsync.core.log.segment import decode_frame
from nsync.core.namespace.keys import Did
from nsync.core.namespace.ops import Grant, encode_grant
from nsync.errors import ConfigError
from nsync.federation import redacting, redaction_votes
from nsync.importing.writer.items import OpenDataValues
from nsync.node.comparing import status_report_of
from nsync.rucio_bridge import operations
from nsync.store import documents
from nsync.store.peers import peer_table
from nsync.store.peers.peer_record import OLDEST_SERVED, PeerRecord
from tests.models.reference.redaction import BLANK, Logs, Said, Value, marks_in, pieces_of
from tests.models.reference.world import History
from tests.support.bridge import curating, taking_back
from tests.support.bridge.importing import EOS, ImportSite
from tests.support.bridge.restoring import adopt
from tests.support.charters import signed
from tests.support.databases.instances import settle
from tests.support.fixed_keys import CHARTER, ROOTS, charter_document, known

SCOPE, DOCUMENT, PRIVATE = "atlas.private", "opendata_meta", "contact"
DIDS = {"d": Did(SCOPE, "d"), "f0": Did(SCOPE, "d.f0"), "f1": Did(SCOPE, "d.f1"), "i": Did(SCOPE, "i")}
FIELDS = {"contact": "json.contact", "note": "json.note", "document": DOCUMENT}
_VALUES = ["d contact", "d note", "d document", "f0 contact", "i contact", "i document"]

ACTS = [
    (6, [f"set {who} {value}" for who in ("atlas", "atlas", "cms") for value in _VALUES]),
    (2, [f"unset {who} {value}" for who in ("atlas", "atlas", "cms") for value in _VALUES if "document" not in value]),
    (4, [f"revert {who} {value}" for who in ("atlas", "atlas", "cms") for value in _VALUES]),
    (2, ["retitle atlas d", "retitle cms d", "retitle cms i"]),
    (3, ["correct atlas d", "correct atlas i", "correct cms d"]),
    (3, ["revert_and_retitle atlas d", "revert_and_retitle cms d", "revert_and_retitle cms i"]),
    (2, ["run_import", "run_import corrected", "run_import reverted", "run_import retitled"]),
    (3, ["move f0"]),
    (3, ["withdraw_or_undo d", "withdraw_or_undo d", "withdraw_or_undo i"]),
    (2, ["toggle_private"]),
    (2, ["leave cms", "leave cms", "leave belle2"]),
    (2, ["come_back", "come_back informed"]),
    (5, ["redact d", "redact d", "redact i", "redact f0", "redact d contact", "redact d document", "redact i contact"]),
    (4, ["vote"]),
    (1, ["cancel"]),
    (1, ["allow d", "allow f0", "allow i"]),
]
"""The kinds of acts, each with its weight. An act names a method of `Play`, and its arguments."""


def random_acts(seed: int, length: int) -> list[str]:
    rng = random.Random(seed)
    kinds = rng.choices([acts for _, acts in ACTS], [weight for weight, _ in ACTS], k=length)
    return [rng.choice(acts) for acts in kinds]


@dataclass(eq=False)
class SignedOrder:
    """Describes an order by what the reference has found when the home signed it."""

    version: Document
    chosen: set[Said]
    barred_at: dict[str, set[Value]] = field(default_factory=dict)
    """What each member that has heard of the order must not sign."""
    is_approved: bool = False


class Play:
    """Holds the three members, and what has happened to them."""

    def __init__(self, instances) -> None:
        self.members = {instance.name: instance for instance in instances}
        self.atlas, self.away = self.members["atlas"], set()
        self.site = ImportSite(self.atlas, self.members["cms"], SCOPE)
        self.segments, self.logs = {}, Logs(History(CHARTER, []))
        self.orders: list[SignedOrder] = []
        self.waiting = None
        self.is_private = False
        self.earlier = defaultdict(list)
        """The values that each field has had, the oldest first."""
        self.sources = []
        self._marks = count(1)
        self._begin()

    def _begin(self) -> None:
        atlas, belle2 = self.atlas, self.members["belle2"]
        curating.keep_private(belle2, PRIVATE)
        adopt(self.present, charter_document())
        atlas.bridge.publish_ops([encode_grant(Grant("cms", SCOPE, "", ("meta", "publish", "remove"), None))], 1)
        self.site.importer().storage([EOS])
        self.run_import("corrected")
        settle(self.present)
        belle2.add_files(SCOPE, [DIDS["f0"].name])
        atlas.publish_dataset(*DIDS["d"].names, files=2)
        for value in _VALUES[:4]:
            self.set("atlas", *value.split())
        self._exchange()

    def play(self, acts) -> None:
        """Does the acts. After each, the nodes of the present members run, and all is judged."""
        for number, act in enumerate(acts):
            name, *arguments = act.split()
            try:
                getattr(self, name)(*arguments)
                self._exchange()
                self._check()
            except AssertionError as error:
                raise AssertionError(f"after {', '.join(acts[: number + 1])!r}: {error}") from error

    def finish(self) -> None:
        """Follows the manual to its end. Then all members must be done with what has an order."""
        self.play(["come_back", "vote"])
        self.play([f"set atlas {value}" for value in _VALUES if self._is_concurrent(*value.split())])
        self.play(["redact all", "vote"])
        for did in {said.value.did for said in self.removed}:
            assert self.done(did) == self.members.keys() or self._shows_removed(did), f"{did} is never done"

    def _shows_removed(self, did) -> bool:
        shown = [said.value for said in self.logs.shown if said.value.did == did]
        return bool(marks_in(shown) & marks_in([said.value for said in self.removed]))

    def _is_concurrent(self, did, name) -> bool:
        return any(said.value[:2] == (DIDS[did], FIELDS[name]) for said in self.logs.in_effect - self.logs.shown)

    @property
    def present(self):
        return [member for name, member in self.members.items() if name not in self.away]

    @property
    def standing(self) -> list[SignedOrder]:
        return [order for order in self.orders if order.is_approved or order is self.waiting]

    @property
    def removed(self) -> set[Said]:
        return {said for order in self.orders if order.is_approved for said in order.chosen}

    # ---- what users do

    def set(self, who, did, name) -> None:
        value = {"title": self._mark(), PRIVATE: self._mark()} if name == "document" else self._mark()
        self._write(who, DIDS[did], FIELDS[name], value)

    def unset(self, who, did, name) -> None:
        if FIELDS[name] in _row(self.members[who], DIDS[did]):
            curating.delete_meta(self.members[who], DIDS[did], name)

    def revert(self, who, did, name) -> None:
        """Gives a field the first value that it has had."""
        self._write(who, DIDS[did], FIELDS[name], self.earlier[DIDS[did], FIELDS[name]][0])

    def retitle(self, who, did) -> None:
        """Changes one key of a document, so that its other value is signed again."""
        if document := _row(self.members[who], DIDS[did]).get(DOCUMENT):
            self._write(who, DIDS[did], DOCUMENT, {**document, "title": self._mark()})

    def correct(self, who, did) -> None:
        """Changes only the key of a document that has the address."""
        if document := _row(self.members[who], DIDS[did]).get(DOCUMENT):
            self._write(who, DIDS[did], DOCUMENT, {**document, PRIVATE: self._mark()})

    def revert_and_retitle(self, who, did) -> None:
        """Sets the first document again, with another title."""
        self._write(who, DIDS[did], DOCUMENT, {**self.earlier[DIDS[did], DOCUMENT][0], "title": self._mark()})

    def _write(self, who, did, field, value) -> None:
        member = self.members[who]
        if who != "atlas" and did not in member.catalogue():
            return
        self.earlier[did, field].append(value)
        if field == DOCUMENT:
            curating.set_open_data(member, did, meta=value)
        else:
            curating.set_meta(member, did, {field.removeprefix("json."): value})

    def _mark(self) -> str:
        return f"MARK{next(self._marks)}X"

    def run_import(self, source="unchanged") -> None:
        if source == "corrected":
            self.sources.append((self._mark(), {"title": self._mark(), PRIVATE: self._mark()}))
        elif source == "reverted":
            self.sources.append(self.sources[0])
        elif source == "retitled":  # the first source, with another title
            contact, document = self.sources[0]
            self.sources.append((contact, {**document, "title": self._mark()}))
        contact, document = self.sources[-1]
        self.earlier[DIDS["i"], FIELDS["contact"]].append(contact)
        self.earlier[DIDS["i"], DOCUMENT].append(document)
        record = OpenDataValues("PUBLIC", document)
        self.site.write(self.site.dataset("i", "i.f0", metadata={"contact": contact}, opendata=record))

    def move(self, file) -> None:
        """Detaches a file from d, or attaches it again."""
        way = "detach" if DIDS[file].name in self.atlas.children(*DIDS["d"].names) else "attach"
        taking_back.change(self.atlas, DIDS["d"], **{way: [DIDS[file]]})

    # ---- what operators do

    def withdraw_or_undo(self, did) -> None:
        if DIDS[did] in self.logs.dids:
            taking_back.withdraw(self.atlas, DIDS[did])
            return
        try:
            taking_back.withdraw(self.atlas, DIDS[did], undo=True)
        except ConfigError as error:
            assert self._barred(self.atlas, self._values_at(self.atlas)), f"no order is in the way, but {error}"

    def toggle_private(self) -> None:
        self.is_private = not self.is_private
        curating.keep_private(self.atlas, *([PRIVATE] if self.is_private else []))
        adopt([self.atlas], self._known().text())
        if not self.is_private:
            curating.end_pattern(self.atlas, PRIVATE)

    def leave(self, who) -> None:
        self.away = self.away or {who}  # the others are a majority

    def come_back(self, how="unaware") -> None:
        """Starts the node that was down. It may sign its changes before it hears of any order."""
        returning, self.away = [self.members[name] for name in self.away], set()
        for member in returning if how == "unaware" else ():
            member.work()
            self._read_logs(member)
        self._tell(self._known())

    def redact(self, did, *names) -> None:
        """Signs an order, which replaces the one that waits."""
        dids, fields = list(DIDS.values()) if did == "all" else [DIDS[did]], [FIELDS[name] for name in names]
        chosen = self.logs.old(dids, fields) - self.removed
        with self.atlas.bridge.database.reading() as tx:
            before = documents.known(tx.connection)
            catalogue = redaction_votes.catalogue_of(tx.connection, before)
            order = redacting.plan_of(tx, catalogue, before, dids, False, fields).order
        assert bool(chosen) == bool(order and order.redactions), f"the order should have {chosen}"
        if chosen:
            self.waiting = SignedOrder(open_orders.version_with(before, order), chosen)
            self.orders.append(self.waiting)
            self._sign(self.waiting.version, "atlas")

    def cancel(self) -> None:
        if self.waiting is not None:
            self.waiting, known = None, self._known()
            number = open_orders.signed_by(known, "atlas")[-1].number + 1
            self._sign(open_orders.version_with(known, Order("atlas", number, ())), "atlas")

    def vote(self) -> None:
        """Gives the last order its majority, also if it was cancelled."""
        if self.orders and not self.orders[-1].is_approved:
            self.orders[-1].is_approved, self.waiting = True, None
            self._sign(self.orders[-1].version, self.present[1].name)

    def allow(self, did) -> None:
        with self.atlas.bridge.database.writing_rucio() as tx:
            operations.allow_withheld(tx, DIDS[did])
        allowed = {value for value in self._values_at(self.atlas) if value.did == DIDS[did]}
        for order in self.orders if DIDS[did] in self.logs.dids else ():
            order.barred_at["atlas"] -= allowed.union(*(value.pieces() for value in allowed))

    def _known(self):
        with self.atlas.engine.connect() as connection:
            return documents.known(connection)

    def _sign(self, version, name) -> None:
        self._tell(known([signed(version, [ROOTS[name]])], self._known()))

    def _tell(self, known) -> None:
        """Gives the documents to the present members. Each knows the values that it has stored."""
        for member in self.present:
            for order in (order for order in self.orders if member.name not in order.barred_at):
                stored = _segments_at(member)
                had = {said for said in order.chosen if said.segment in stored}
                staying = self.logs.said - order.chosen - self.removed
                values = {said.value for said in had} - {said.value for said in staying}
                # A later withdrawal lets the keys of the last document return.
                pieces = pieces_of(had) - pieces_of(staying) - pieces_of(self.logs.last.values())
                order.barred_at[member.name] = values | pieces
            adopt([member], known.text())

    # ---- what must hold

    def _exchange(self) -> None:
        settle(self.present)
        self._read_logs(self.atlas)

    def _read_logs(self, member) -> None:
        """Notes the segments that are new at a member, and judges what they state."""
        if _segments_at(member) <= self.segments.keys():
            return
        for frame in member.frames():
            segment = decode_frame(frame, redactions_in(member.bridge.charter).in_effect)
            self.segments.setdefault(segment.hash, segment)
        before, self.logs = self.logs, Logs(History(CHARTER, self.segments.values()))
        for value, segment, _ in self.logs.said - before.said:
            author = CHARTER.name_of(self.segments[segment].header.author)
            assert value.text != BLANK, f"{author} has signed {value}"
            stated = {value, *value.pieces()}
            assert all(stated.isdisjoint(order.barred_at.get(author, ())) for order in self.standing), (
                f"{author} has signed the barred {value}"
            )
            for order in self.orders:  # it is in the logs again, and the grantee's rows get it
                for name in order.barred_at if author == "atlas" else order.barred_at.keys() & {author}:
                    order.barred_at[name].discard(value)
                for barred in order.barred_at.values():
                    barred -= value.pieces()

    def _check(self) -> None:
        removed = self.removed
        marks_left, marks_at = self.logs.marks_left(removed), {}
        for member in self.present:
            by_table = _marks_by_table(member)
            assert by_table["nsync_op"] == marks_left, f"the logs of {member.name}: {by_table['nsync_op'] ^ marks_left}"
            copies = {table: marks - marks_left for table, marks in by_table.items() if marks - marks_left}
            assert not copies, f"{member.name} keeps {copies}"
            marks_at[member.name] = set().union(*by_table.values())
            self._check_rows(member)
        for did in {said.value.did for said in removed}:
            for name in self.done(did):
                left = marks_at[name] & self.logs.marks_against_done(did, removed)
                assert not left, f"{name} is done with {did}, and has {left}"

    def _check_rows(self, member) -> None:
        shown, in_rows = self.logs.values_shown(self.removed), self._values_at(member)
        if member is self.atlas and self.is_private:
            shown = set(filter(None, map(_public, shown)))
        if member.name == "belle2":  # it has signed nothing, so it has no reason to keep anything
            assert in_rows == shown, f"the rows of belle2 differ in {in_rows ^ shown}"
            return
        in_rows = {value for value in in_rows if value.did in self.logs.dids}
        barred = {value[:2] for value in self._barred(member, in_rows - shown)}
        different = {value for value in in_rows ^ shown if value[:2] not in barred}
        assert not different, f"the rows of {member.name} differ in {different}"
        if member is self.atlas:
            replaced = {value for value in shown if value[:2] in barred}
            assert not replaced, f"{replaced} is still shown"

    def _barred(self, member, values: set[Value]) -> set[Value]:
        """Returns those `values` that the standing orders may bar. A grantee can have withheld a
        document before it had the correction."""
        named = {said for order in self.standing for said in order.chosen}
        wholes = {said.value for said in named} | {said.value._replace(text=BLANK) for said in self.removed}
        pieces = self.logs.taken_out(named) if member is self.atlas else pieces_of(named)
        return {value for value in values if value in wholes or value.pieces() & pieces}

    def _values_at(self, member) -> set[Value]:
        """Returns the values in a member's Rucio; at the home, without the private ones."""
        values = {Value.of(did, *item) for did in DIDS.values() for item in _row(member, did).items()}
        return set(filter(None, map(_public, values))) if member is self.atlas and self.is_private else values

    def done(self, did) -> set[str]:
        """Returns the members that `nsync did status` at the home calls done."""
        records = []
        for name, peer in self.members.items():
            with peer.engine.connect() as connection:
                report = status_report_of(connection, peer.bridge.charter).for_caller(self.atlas.bridge.me)
            now_ms, failures = self.atlas.now_ms, int(name in self.away)
            records.append(PeerRecord(name, now_ms, now_ms, failures=failures, version=OLDEST_SERVED, compared=report))
        peer_table.PeerTable(self.atlas.engine).save(records[1:])
        with self.atlas.bridge.database.reading() as tx:
            report = redacting.report_of(tx, did)
        return {name for name, its in report.instances.items() if its.state == "done"}


def _public(value: Value):
    if value.field != DOCUMENT:
        return None if value.field == FIELDS[PRIVATE] else value
    document = json.loads(value.text)
    return Value.of(value.did, DOCUMENT, {key: document[key] for key in document if key != PRIVATE})


def _row(member, did) -> dict:
    """Returns the document and the JSON keys of a DID, from Rucio's tables."""
    where = "WHERE scope = :scope AND name = :name"
    query = f"SELECT true, meta FROM dids_opendata_meta {where} UNION ALL SELECT false, meta FROM did_meta {where}"
    row = {}
    for is_document, meta in member.query(query, scope=did.scope, name=did.name):
        row.update({DOCUMENT: meta} if is_document else {f"json.{key}": value for key, value in meta.items()})
    return row


def _segments_at(member) -> set[bytes]:
    return {bytes(segment) for (segment,) in member.query("SELECT hash FROM nsync_segment")}


def _marks_by_table(member) -> dict[str, set[str]]:
    """Searches all tables of nsync for marks, in texts and in bytes."""
    tables = member.query("SELECT tablename FROM pg_tables WHERE tablename LIKE 'nsync%'")
    query = " UNION ALL ".join(f"SELECT '{name}', string_agg(CAST(r AS text), ' ') FROM {name} r" for (name,) in tables)
    return {
        table: marks_in([text, *map(bytes.fromhex, re.findall(r"\\x((?:[0-9a-f]{2})+)", text or ""))])
        for table, text in member.query(query)
    }
