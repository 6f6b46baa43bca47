"""Collects the reasons for which a collection is incomplete, and turns them into a verdict with
advice.

Each kind of reason is a *cause*, such as "unreadable", and each occurrence is a *case*. If 50 files
of a dataset of atlas have no readable replica at cms, that is one cause with 50 cases. The verdict
names the first case, counts the others, and says who must act. `inspection` and `digests` find the
cases.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from functools import cached_property
from shlex import quote
from typing import NamedTuple, Optional

from more_itertools import map_reduce
from rucio.db.sqla.constants import ReplicaState

from nsync.common.clocks import wall_ms
from nsync.common.wording import printable
from nsync.core.catalogue.entries import Conflict, ReplicaEntry, RseEntry
from nsync.core.catalogue.readings import shown
from nsync.core.namespace import fields
from nsync.core.namespace.blanks import is_json
from nsync.core.namespace.keys import Did, Fact, Replica, Rse
from nsync.core.namespace.storage import DOWN
from nsync.records.file_lists import has_indexes, is_expanded, is_given_on_demand
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import embargoes
from nsync.rucio_access.tables.lookup import names_of
from nsync.rucio_access.tables.opendata import has_too_large_record_id
from nsync.rucio_access.tables.rse_rows import DOWNTIME
from nsync.rucio_access.tables.scope_names import swapped
from nsync.rucio_bridge.completeness import losses
from nsync.rucio_bridge.completeness.advice import ADVICE, HERE, NOBODY, home_of, how_to_close, how_to_make_available
from nsync.rucio_bridge.status import changed_fields, parked
from nsync.rucio_bridge.storage.readable import absent_instances, how_to_set_readable
from nsync.rucio_bridge.sums.values import SHOWN, SUSPENDED, CauseCount, Placement
from nsync.store import comparisons as codes
from nsync.store import withheld
from nsync.store.comparisons import INCOMPLETE, Verdict
from nsync.store.peers.freshness import LEFT
from nsync.store.records.documents import published_documents

TEXT_CHARS_MAX = 600
"""How long the example of a cause may be."""

FIX_UNREADABLE_HERE = (
    "another member offers a replica, so the cause is in this Rucio. 'nsync conflict list' shows whether its RSE is"
    " parked, and 'nsync diff' whether somebody here has changed the RSE or the replica"
)

AT_HOME = {
    codes.WITHHELD: "{home} has not shared all of it",
    codes.CONFLICT: "a change that {home} has made to it has lost a conflict",
    codes.LOST: "files were lost at {home} after it was closed",
}
"""The causes that an inventory names, and how other instances name them."""


def is_lost(tx: RucioTransaction, did: Did) -> bool:
    """Tells whether the last replicas of a file are known to be gone. Call it for a file without a
    replica in this Rucio.

    Its home knows that of the replicas that it had. Others cannot tell a loss from an RSE that is
    no longer shared, unless the home has removed the replicas of a retired instance.
    """
    stated = [key for key in tx.catalogue.about([did])[did].slots if isinstance(key, Replica)]
    if tx.catalogue.entries(stated):
        return False
    instances = (tx.charter.by_name(name) for name in {replica.rse.instance for replica in stated})
    of_home = (instance for instance in instances if instance is not None and tx.charter.is_home(instance, did.scope))
    return any(instance.is_closed or instance.name == tx.me.name for instance in of_home)


class Advice(NamedTuple):
    """Says what to do about a file that cannot be read."""

    fix: str = ""
    """Empty for the usual advice."""
    who: str = ""
    """The instance that must act, if that is not the file's home."""
    why: str = ""
    """Why the file cannot be read, if that is known."""


def advice_for_unreadable(tx: RucioTransaction, did: Did, placement: Placement, root: Did, for_others: bool) -> Advice:
    """Returns the advice for a file of `root` that cannot be read, although a replica of it may be
    intact; otherwise nothing. Only the usual advice speaks of a loss.

    `for_others` says that other members must be able to read it, and not only the users here.
    """
    rses, me = tx.rows.rses({replica.rse_id for replica in placement.replicas}), tx.me.name
    with_file = [rses[rse_id] for rse_id in sorted(placement.available_at((SHOWN, SUSPENDED)) & rses.keys())]
    own = [rse for rse in with_file if rse.fact.instance == me and not rse.deleted]
    unshared = [rse for rse in own if for_others and rse.id not in tx.rows.shared_rse_ids()]
    for rse in with_file:
        # The attribute DOWNTIME says that another member has closed its own RSE.
        if DOWN in rse.columns and DOWNTIME not in rse.attributes and rse not in unshared:
            fix = f"when the storage works, open the RSE: {how_to_set_readable(rse.name, True)}"
            return Advice(fix, me, f"you have closed {rse.name} for reading")
    if for_others and (embargoed := _advice_under_embargo(tx, did, root)).fix:
        return embargoed
    if unshared:
        fix = f"copy the files to a shared RSE with a rule, or share {unshared[0].name} (docs/operator/storage.md)"
        return Advice(fix, me, f"it is at {unshared[0].name}, which is not shared")
    if own:
        fix = f"give {own[0].name} a protocol for reading over the WAN"
        return Advice(fix, me, f"{own[0].name} has no protocol that they can use")
    for replica in placement.replicas:
        if replica.state == ReplicaState.TEMPORARY_UNAVAILABLE.value and rses[replica.rse_id].fact.instance == me:
            why = f"it is declared temporarily unavailable at {rses[replica.rse_id].name}"
            return Advice("wait until Rucio makes the replicas available again", NOBODY, why)
    return _advice_for_offered(tx, did, root)


def _advice_for_offered(tx: RucioTransaction, did: Did, root: Did) -> Advice:
    """Returns the advice for a file of `root` that another instance offers; otherwise nothing."""
    offered = _foreign_offers(tx, did)
    absent = absent_instances(tx)
    advice = Advice()
    for rse, entry in offered:
        if rse.instance in absent:
            absence = "has left" if absent[rse.instance] == LEFT else "has been silent for too long"
            fix = (
                f"if the storage of {rse.instance} still answers, run 'nsync mirror add {quote(str(root))} --rse RSE'."
                f" Only if nobody has the file, {how_to_close(tx, root, did)}"
            )
            advice = Advice(fix, why=f"{rse.instance} had a replica, and {absence}")
        elif DOWN in entry.attributes:
            fix = f"wait until {rse.instance} opens {rse.rse} again"
            advice = Advice(fix, rse.instance, f"{rse.instance} has closed {rse.rse} for reading")
        else:  # one offer that should work outweighs all others
            return Advice(FIX_UNREADABLE_HERE, tx.me.name)
    return advice


def _advice_under_embargo(tx: RucioTransaction, did: Did, root: Did) -> Advice:
    """Returns the advice for an own file of `root` that nobody may copy yet; otherwise nothing."""
    stating = embargoes.covering(tx.session, [names_of(did)], wall_ms())
    # A draft outside `root`, such as its next version, does not close what `root` has published.
    if names_of(root) not in embargoes.with_holders(tx.session, list(stating)):
        return Advice()
    return Advice(
        "do not copy it, since it or a draft that contains it declares an embargo or restricted access; take these "
        f"data out of {root} until they are open"
    )


def _foreign_offers(tx: RucioTransaction, did: Did) -> list[tuple[Rse, RseEntry]]:
    """Returns the foreign RSEs at which the catalogue shows an available replica of a file."""
    stated = tx.catalogue.about([did])[did].slots
    replicas = [key for key in stated if isinstance(key, Replica) and key.rse.instance != tx.me.name]
    entries = tx.catalogue.entries([*replicas, *(replica.rse for replica in replicas)])
    offers = []
    for replica in replicas:
        entry, rse_entry = entries.get(replica), entries.get(replica.rse)
        if isinstance(entry, ReplicaEntry) and entry.state == fields.AVAILABLE and isinstance(rse_entry, RseEntry):
            offers.append((replica.rse, rse_entry))
    return offers


class Causes:
    """Collects the causes for one collection, or for a part of it."""

    def __init__(self) -> None:
        self._counts: dict[str, CauseCount] = {}
        self._at_fault: dict[str, Did] = {}
        self._who: dict[str, str] = {}

    def add(
        self, cause: str, text: str, fix: str = "", cases: int = 1, did: Optional[Did] = None, who: str = ""
    ) -> None:
        """Adds cases. The first of a cause gives the advice: `did` is at fault, and `who` must act.
        Without them, it is the collection itself, and the actor and the fix in `ADVICE`. Only the
        first line of `text` is kept, since the reason of a parked fact may go on with its fix."""
        if (before := self._counts.get(cause)) is not None:
            self._counts[cause] = before._replace(cases=before.cases + cases)
            return
        self._counts[cause] = CauseCount(cause, cases, printable(text.partition("\n")[0])[:TEXT_CHARS_MAX], fix)
        self._who[cause] = who
        if did is not None:
            self._at_fault[cause] = did

    def add_of_home(self, cause: str, home: str, did: Did, is_container: bool, is_part: bool = False) -> None:
        """Adds the cause that the home of `did` names in its inventory. A cause that only a later
        version knows counts as withheld. With `is_part`, `did` is not the collection that is
        compared."""
        if cause == codes.PARKED:
            self.add(cause, f"some of it is parked at {home}", f"'nsync conflict list' at {home} says why", who=home)
            return
        understood = cause if cause in AT_HOME else codes.WITHHELD
        text, fix = AT_HOME[understood].format(home=home), ""
        if understood == codes.LOST and is_container:  # its inventory does not say which part has lost them
            fix = f"'nsync did status {quote(str(did))}' at {home} names the content that is lost, and what to do"
        self.add(understood, f"{did}: {text}" if is_part else text, fix, did=did, who=home)

    def add_short(self, tx: RucioTransaction, did: Did, lacking: str) -> None:
        """Adds a record that has less than its document states."""
        fix = who = ""
        if codes.SHORT not in self._counts:  # only the first advice is shown
            document, home = dict(published_documents(tx.catalogue, [did])).get(did), home_of(tx, did)
            if is_given_on_demand(document):
                fix, who = "nothing. Readers can ask the owner of the record for its files", NOBODY
            elif home and has_indexes(document) and not is_expanded(document):
                fix = (
                    f"{home} repeats its 'nsync import records' with --expand-indexes, and with --indexes DIR if it has"
                    " copies of the index files. If it cannot get them, it imports the record with --suspend"
                )
        self.add(codes.SHORT, f"{did} has {lacking}", fix, did=did, who=who)

    def add_unreadable(self, file: Did, text: str, advice: Advice, files: int = 1) -> None:
        """Adds files without a replica that can be read."""
        text = f"{text}, because {advice.why}" if advice.why else text
        self.add(codes.UNREADABLE, text, advice.fix, files, file, advice.who)

    def add_lost(self, tx: RucioTransaction, file: Did, root: Did, files: int = 1) -> None:
        """Adds files of `root` for which `is_lost` holds."""
        fix = how_to_close(tx, root, file)
        home = home_of(tx, file)
        if rse := losses.unavailable_at(tx.session, file):  # an upload to that RSE would be refused
            way = how_to_make_available(swapped(file.scope), file.name, rse)
            fix = f"its replica at {rse} is UNAVAILABLE. If somebody has the bytes, {way}. Otherwise {fix}"
        elif home:
            fix = f"if somebody has the bytes, {home} uploads them again. Otherwise {fix}"
        self.add(codes.LOST, f"{file} is lost: no member has a replica any more", fix, files, file)

    @property
    def found(self) -> list[str]:
        """Returns the causes, in their order."""
        return [cause for cause in codes.CAUSES if cause in self._counts]

    def counts(self) -> tuple[CauseCount, ...]:
        """Returns the causes with their first cases."""
        return tuple(self._counts[cause] for cause in self.found)

    def verdict(self, tx: RucioTransaction, root: Did, files: int, scopes: Collection[str] = ()) -> Optional[Verdict]:
        """Returns the verdict; None if there is no cause. `scopes` are those of the DIDs in
        `root`."""
        if not (counts := self.counts()):
            return None
        texts = (f"{count.text} (and {count.cases - 1} more)" if count.cases > 1 else count.text for count in counts)
        # A cause that only others can remove must not hide one that this instance can.
        advice = [self._advice(tx, root, count, scopes) for count in counts]
        who, fix = next(((who, fix) for who, fix in advice if who == tx.me.name), advice[0])
        return Verdict(INCOMPLETE, counts[0].cause, "; ".join(texts), fix, files, counts[0].text, who)

    def _advice(self, tx: RucioTransaction, root: Did, first: CauseCount, scopes: Collection[str]) -> tuple[str, str]:
        """Returns who must act on a cause, and what to do."""
        usual, at_fault = ADVICE[first.cause], self._at_fault.get(first.cause, root)
        who, home = self._who[first.cause], home_of(tx, at_fault)
        if who == NOBODY:
            return "", first.fix
        if who and ((named := tx.charter.by_name(who)) is None or named.is_closed):  # by its last inventory
            if at_fault != root and (of_root := home_of(tx, root)):
                return of_root, f"{who} has left, and nobody can change its data; {of_root} can detach {at_fault}"
            return "", f"nothing is left to do, since {who} has left and nobody can change its data"
        # What another instance withholds is known only from its inventory, which has named it.
        if not who and (usual.actor is HERE or first.cause == codes.WITHHELD):
            who = tx.me.name
        if not who and not home:
            who = home_of(tx, root)
            if not first.fix and first.cause not in codes.WITHOUT_BYTES:
                way_out = f"{who} can detach it from {root}" if who else "nothing is left to do"
                return who, f"nobody can change {at_fault}, since no member owns its scope any more; {way_out}"
        diff = f"nsync diff {root.scope}" if set(scopes) <= {root.scope} else "nsync diff"
        closing = how_to_close(tx, root, at_fault)
        fix = first.fix or usual.fix.format(diff=diff, did=at_fault, home=home or "its home", closing=closing)
        return who or home, fix


class Troubles:
    """Tells why some rows differ from the catalogue, by the lists of withheld, unwritten, parked
    and overruled facts. Each list is read when it is first needed."""

    def __init__(self, tx: RucioTransaction, facts: Collection[Fact]) -> None:
        self._tx, self._facts = tx, facts

    @cached_property
    def _withheld(self) -> dict[Fact, list[withheld.Withheld]]:
        by_fact: dict[Fact, list[withheld.Withheld]] = {}
        for withheld_value in withheld.of(self._tx.connection, self._facts):
            if withheld_value.code != withheld.DOUBTFUL:  # the DID is complete without it (R7.28)
                by_fact.setdefault(withheld_value.fact, []).append(withheld_value)
        return by_fact

    @cached_property
    def _doubtful(self) -> Mapping[Fact, Sequence[withheld.Withheld]]:
        if withheld.DOUBTFUL not in withheld.codes(self._tx.connection):
            return {}
        rows = (row for row in withheld.of(self._tx.connection, self._facts) if row.code == withheld.DOUBTFUL)
        return map_reduce(rows, lambda row: row.fact)

    @cached_property
    def _has_paused(self) -> bool:
        return withheld.TOO_MANY in withheld.codes(self._tx.connection)

    @cached_property
    def _unwritten(self) -> Mapping[Fact, Mapping[str, Optional[str]]]:
        return changed_fields.fields_of(self._tx.connection, self._facts)

    @cached_property
    def _parked(self) -> Mapping[Fact, str]:
        return parked.reasons(self._tx.connection, self._facts)

    @cached_property
    def _conflicts(self) -> Mapping[Fact, Sequence[Conflict]]:
        return self._tx.catalogue.conflicts(self._facts)

    def add_withheld(self, causes: Causes, *facts: Fact) -> bool:
        """Adds to `causes` the withheld values of the first of `facts` that has any. Tells whether
        there is such a fact."""
        values = next((self._withheld[fact] for fact in facts if fact in self._withheld), [])
        for withheld_value in values:
            causes.add(codes.WITHHELD, str(withheld_value), withheld_value.fix)
        return bool(values)

    def is_paused(self, did: Did) -> bool:
        """Tells whether `[nsync] publish_max` has paused the publication of a DID's content."""
        return self._has_paused and any(row.code == withheld.TOO_MANY for row in self._withheld.get(did, ()))

    def add_fields(self, causes: Causes, did: Did, wrong: Sequence[str], lacks_json: bool) -> None:
        """Adds why the fields `wrong` of a row are not the shared ones. Each known cause explains
        some of them, and the rest count as edited."""
        unwritten = self._unwritten.get(did, {})
        unexplained = list(wrong)
        if reason := unwritten.get(fields.RECORD):
            is_too_large = has_too_large_record_id(self._tx.catalogue.entries([did]).get(did))
            causes.add(codes.TOO_LARGE if is_too_large else codes.TAKEN, reason)
            unexplained = [field for field in unexplained if field != fields.RECORD]
        if reason := unwritten.get(fields.OPENDATA):
            causes.add(codes.PARKED, f"{did} waits: {reason}", "nothing; this ends when the node has caught up")
            unexplained = [field for field in unexplained if field not in unwritten]
        if lacks_json and any(map(is_json, unexplained)):
            causes.add(codes.NO_JSON, f"this Rucio cannot store the JSON of {did}")
            unexplained = [field for field in unexplained if not is_json(field)]
        for row in self._doubtful.get(did, ()) if unexplained else ():
            if row.field in unexplained:  # no repair overwrites it
                causes.add(codes.EDITED, str(row), "give it the shared value in Rucio, or see 'nsync did withheld'")
                unexplained.remove(row.field)
        if unexplained:
            examples = ", ".join(map(shown, unexplained[:5]))
            self.add(causes, did, f"{did} differs from what its home has published, in: {examples}")

    def add(self, causes: Causes, fact: Fact, text: str, otherwise: str = codes.EDITED) -> None:
        """Adds a difference to `causes`: as parked or as a conflict if the fact is one, and else
        with the cause `otherwise`."""
        reasons, conflicts = self._parked, self._conflicts
        if fact in reasons:
            causes.add(codes.PARKED, reasons[fact])
        elif fact in conflicts:
            causes.add(codes.CONFLICT, f"{text}: {conflicts[fact][0].rule}", conflicts[fact][0].resolve)
        else:
            causes.add(otherwise, text)
