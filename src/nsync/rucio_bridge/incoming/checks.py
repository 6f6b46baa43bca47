"""Checks whether the entries of the catalogue fit this Rucio (R7.6).

`attempt` runs these checks before it writes each kind of fact, and `joining` and the retries run
them again for parked facts. A check writes nothing. It returns a `Reason` that says what is wrong
and what resolves it. The code of the reason decides whether peers may read its text
(`store.parked_codes`).

atlas publishes a dataset with a DOI that a private DID of cms already has. The check at cms refuses
the dataset, and tells the operator to give the private DID another DOI. A refused fact is parked.
It is never dropped, and it never replaces a local row.

Foreign rows belong to accounts that nsync makes for the other members, so these must fit too.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Collection, Mapping
from functools import cached_property, lru_cache
from itertools import chain
from typing import Any, Optional

from rucio.common.types import InternalScope
from rucio.db.sqla import models
from rucio.db.sqla.constants import AccountStatus
from sqlalchemy import bindparam, select

from nsync.core.catalogue.entries import DidEntry, Entry, RseEntry
from nsync.core.charter.charter import Charter, organisation_of
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did, Fact, Rse, did_of, ends_of, scopes_in
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.foreign_storage import is_path_below, protocol_problem
from nsync.rucio_access.host import release
from nsync.rucio_access.host.naming_rules import is_valid, name_problem
from nsync.rucio_access.tables import accounts, erasing, istape, metadata
from nsync.rucio_access.tables.accounts import account_of
from nsync.rucio_access.tables.opendata import UNIQUE_COLUMNS, dids_with, has_too_large_record_id
from nsync.rucio_access.tables.rows import SCOPES, matches
from nsync.rucio_access.tables.rse_changes import harmless_entry
from nsync.rucio_access.tables.rse_names import ORIGIN, SHARED_NAME, rse_name
from nsync.rucio_access.tables.scope_names import swapped
from nsync.rucio_bridge.status import exposure, parked, twins
from nsync.rucio_bridge.storage.own_storage import FOREIGN_TOKENS, OwnStorage
from nsync.store import schema
from nsync.store.parked_codes import Reason, ReasonCode
from nsync.store.sql.watch import BY_KEY

RSE_NAME_CHARS_MAX = 255

_OWNER = select(SCOPES.c.account).where(SCOPES.c.scope == bindparam("scope")).suffix_with(BY_KEY)
_NAME_RSE = (
    "add one with a name that is allowed here ('rucio rse add'), with the attributes nsync_origin = {} and nsync_rse ="
    " {}: it then stands for this RSE"
)


def is_home(charter: Charter, instance: str, did: Did) -> bool:
    """Tells whether `did` lies in a scope of the organisation of `instance`."""
    home = charter.home(did.scope)
    return home is not None and home.name == organisation_of(instance)


class EntryChecks:
    """Checks entries within one transaction."""

    def __init__(self, tx: RucioTransaction) -> None:
        self.session, self.rows, self.charter, self.instance = tx.session, tx.rows, tx.charter, tx.me.name
        self._tx, self._catalogue = tx, tx.catalogue
        self._private_scope_problems: dict[str, Optional[str]] = {}
        self._account_problems: dict[str, Optional[str]] = {}
        self._owner_problems: dict[str, Optional[str]] = {}
        self.seen_scopes: set[str] = set()
        """The foreign scopes that a check has found here."""
        self.abandoned_scopes: set[str] = set()
        """The seen scopes that are empty, and still belong to the account of an earlier home."""
        self.seen_accounts: set[str] = set()
        """The instances whose accounts a check has found here, and not deleted."""

    def forget_seen(self) -> None:
        """Forgets what was found here, since the rollback of a savepoint may have removed it."""
        self.seen_scopes, self.seen_accounts = set(), set()

    def reasons(self, kind: int, desired: Mapping[Fact, Entry], actual: Mapping[Fact, Entry]) -> dict[Fact, Reason]:
        """Returns the facts of one kind that cannot be written here, each with its reason.
        `desired` has the entries that differ from their rows, and `actual` has these rows."""
        reasons: dict[Fact, Reason] = {}
        checks: dict[int, Callable[[Any, Any], Optional[Reason]]] = {
            fields.SCOPE: lambda fact, entry: self._scope_reason(fact.scope, exists=fact in actual),
            fields.DID: lambda fact, entry: self._did_reason(fact, entry, actual.get(fact)),
            fields.RSE: self._rse_reason,
            fields.REPLICA: lambda fact, entry: _path_reason(entry.path),
        }
        if kind == fields.ATTACHMENT:  # it must not let Rucio's public route list data that are not public
            reasons.update(exposure.still_refused(self._tx, desired).items())
        elif kind in checks:
            check = checks[kind]
            for fact, entry in desired.items():
                reason = check(fact, entry)
                if reason is not None:
                    reasons[fact] = reason
        return reasons | parked.hidden(self.session, [fact for fact in desired if isinstance(fact, Did)])

    def again(self, facts: Collection[Fact]) -> dict[Fact, Reason]:
        """Returns the parked `facts` that would still be refused, each with its reason. It finds
        only the reasons that show without writing, so it is much cheaper than an attempt.

        If a fact has several reasons, that of the later check below replaces the others.
        """
        entries = istape.as_written(self.rows, self._catalogue.entries(facts))
        ends = {end for end in chain.from_iterable(map(ends_of, entries)) if isinstance(end, Did)}
        rows = self.rows.read({*entries, *ends})
        desired = {fact: entry for fact, entry in entries.items() if not matches(entry, rows.get(fact))}

        # An end that has no row and is not parked must have been erased here.
        without_row = ends - rows.keys()
        erased = without_row - parked.among(self.session, ends)
        reasons: dict[Fact, Reason] = {}
        for fact in desired:
            erased_ends = [end for end in ends_of(fact) if end in erased]
            if erased_ends:
                reasons[fact] = erased_here(erased_ends[0])

        reasons |= self.taken_names(desired, fields.DOI, by_parked=False)
        for kind in {fact.tag for fact in desired}:
            of_kind = {fact: entry for fact, entry in desired.items() if fact.tag == kind}
            reasons |= self.reasons(kind, of_kind, rows)
        of_twins = twins.parked_among(self._tx, [fact for fact in entries if isinstance(fact, Did)])
        reasons.update((did, twin.reason) for did, twin in of_twins.items())
        return reasons | self.in_private_scopes(entries)

    def in_private_scopes(self, facts: Collection[Fact]) -> dict[Fact, Reason]:
        """Returns the facts that name a private scope, each with the reason.

        atlas is the home of the scope "mc", and users of cms have their own scope "mc". At cms,
        nothing in that scope is written, removed, or taken for data of atlas, even if rows agree.
        """
        scopes = set(chain.from_iterable(map(scopes_in, facts)))
        problems = {scope: self._private_scope_problem(scope) for scope in scopes}
        if not any(problems.values()):
            return {}
        reasons = {}
        for fact in facts:
            for scope in scopes_in(fact):
                problem = problems[scope]
                if problem is not None:
                    reasons[fact] = Reason(ReasonCode.LOCAL, problem)
        return reasons

    def _private_scope_problem(self, scope: str) -> Optional[str]:
        if scope not in self._private_scope_problems:
            self._private_scope_problems[scope] = self._find_private_scope_problem(scope)
        return self._private_scope_problems[scope]

    def _find_private_scope_problem(self, scope: str) -> Optional[str]:
        """Says what to do if a foreign scope has the name of a private one here; None if not."""
        home = self.charter.home(scope)
        if home is None or home.name == organisation_of(self.instance):
            return None
        local = swapped(scope)  # its name in this Rucio, which `scope_map` may change
        owner = self.session.execute(_OWNER, {"scope": InternalScope(local)}).scalar()
        if owner is not None:
            self.seen_scopes.add(scope)
        if owner is None or owner.external == account_of(home.name) or scope in self._shared_scopes:
            return None
        if accounts.is_abandoned(self.session, local, owner):
            problem = self._account_problem(home.name)
            if problem is None:
                self.abandoned_scopes.add(scope)
            return problem
        clash = f"this Rucio has a private scope of that name, which belongs to the account {owner.external}"
        if accounts.is_proxy(self.session, owner):
            clash = f"here that scope still has DIDs of its former owner, and belongs to the account {owner.external}"
        account = account_of(home.name)
        hand_over = release.how_to_give_scope(local, account)
        if accounts.read_account(self.session, home.name) is None:
            hand_over = f"first 'rucio account add {account} SERVICE', then {hand_over}"
        return (
            f"{home.name} publishes in the scope {local}, but {clash}.\n"
            f"  Either hand the scope to {home.name}, so that {owner.external} can no longer write in it:"
            f" {hand_over}\n"
            f"  Or keep yours, and {_how_to_rename(scope)}"
        )

    def _owner_problem(self, scope: str) -> Optional[str]:
        """Says why the account of the scope's home cannot own the scope here."""
        if scope not in self._owner_problems:
            home = self.charter.home(scope)
            self._owner_problems[scope] = self._account_problem(home.name) if home is not None else None
        return self._owner_problems[scope]

    def _account_problem(self, instance: str) -> Optional[str]:
        """Says why the account for the data of `instance` cannot own them. A suspended account can:
        nobody acts with it."""
        if instance not in self._account_problems:
            row = accounts.read_account(self.session, instance)
            self._account_problems[instance] = accounts.account_problem(self.session, instance, row)
            if row is not None and row.status != AccountStatus.DELETED:
                self.seen_accounts.add(instance)
        return self._account_problems[instance]

    @cached_property
    def _shared_scopes(self) -> set[str]:
        """Returns the scopes that the operator shares. They are not private."""
        return set(self.session.execute(select(schema.shared_scope.c.scope)).scalars())

    @cached_property
    def _own_storage(self) -> OwnStorage:
        return OwnStorage(self.rows)

    def _scope_reason(self, scope: str, exists: bool) -> Optional[Reason]:
        problem = _scope_problem(scope)
        if problem is None and not exists:
            problem = self._owner_problem(scope)
        return None if problem is None else Reason(ReasonCode.LOCAL, problem)

    def _did_reason(self, did: Did, entry: DidEntry, row: Optional[Entry]) -> Optional[Reason]:
        """Returns the first reason why a DID cannot be written over its `row`, or as a new one."""
        of_scope, of_name = _scope_problem(did.scope), _did_name_problem(did.name)
        # If both are wrong, the name decides the code, since that tells its home to act too.
        if of_name is not None:
            return Reason(ReasonCode.BAD_NAME, of_name if of_scope is None else f"{of_scope}; {of_name}")
        if of_scope is not None:
            return Reason(ReasonCode.LOCAL, of_scope)
        # Only a new row needs the accounts that will own it and its scope.
        if row is None:
            problem = self._account_problem(entry.origin) or self._owner_problem(did.scope)
            if problem:
                return Reason(ReasonCode.LOCAL, problem)
        if isinstance(row, DidEntry) and not row.identity.agrees(entry.identity):
            return Reason(
                ReasonCode.LOCAL,
                f"{did} exists here as {row.identity}, and is {entry.identity} in the shared namespace (first at"
                f" {entry.origin}); keep the local DID (the shared one then stays parked), or erase it"
                + erasing.precondition(self.session, did),
            )
        if entry.meta and (problem := metadata.metadata_problem(entry)):
            return Reason(ReasonCode.BAD_VALUE, f"{did}: {problem}; its home must change it")
        return None

    def taken_names(self, desired: Mapping[Fact, Entry], field: str, by_parked: bool = True) -> dict[Fact, Reason]:
        """Returns the DIDs whose DOI or record id, as `field` says, belongs to another DID here.

        atlas moves a DOI from d to e. So an attempt first clears all values that change, and then
        calls this; else e would be refused because of d. A check that writes nothing cannot clear
        them. It passes `by_parked=False`: then a value does not count as taken if its DID is
        parked, since that DID may give it up when it is written.
        """
        wanted_by = {}
        for fact, entry in desired.items():
            value = getattr(entry, field, None)
            if value is not None:
                wanted_by[value] = fact

        what = "DOI" if field == fields.DOI else "record id"
        reasons = {}
        for column in UNIQUE_COLUMNS:  # Rucio 38 has none for record ids
            if column.field != field:
                continue
            for value, owner in dids_with(self.session, column, wanted_by).items():
                wanting = wanted_by[value]
                if owner != wanting and (by_parked or not parked.among(self.session, [owner])):
                    reasons[wanting] = Reason(
                        ReasonCode.LOCAL,
                        f"{what} {value} is {wanting} in the shared namespace, and belongs to {owner} here; "
                        f"give {owner} another {what}",
                    )
        return reasons

    def unfit_record_ids(self, desired: Mapping[Fact, Entry], actual: Mapping[Fact, Entry]) -> dict[Fact, str]:
        """Returns the DIDs whose record ids are taken here or too large, each with the reason."""
        reasons = {did: reason.text for did, reason in self.taken_names(desired, fields.RECORD).items()}
        for did, entry in desired.items():
            if not isinstance(entry, DidEntry) or not has_too_large_record_id(entry):
                continue
            is_in_row = entry.record == getattr(actual.get(did), fields.RECORD, None)  # SQLite stores any number
            if release.keeps_record_ids() and not is_in_row:
                home = self.charter.home(did_of(did).scope)
                reasons[did] = (
                    f"record id {entry.record} of {did} is beyond Rucio's column, which holds {fields.INTEGER_MAX};"
                    f" {home.name if home else 'its home'} must change it"
                )
        return reasons

    def _rse_reason(self, fact: Rse, entry: RseEntry) -> Optional[Reason]:
        """Returns the first reason why a foreign RSE cannot be written: its name is not allowed, a
        protocol is unsafe or reaches the own storage, its name is taken, or it would break a
        subscription."""
        if fact.instance == self.instance:
            return None
        needs_name = self.rows.reusable_rse(fact) is None
        if needs_name and (bad_name := _rse_name_problem(rse_name(fact))):
            return Reason(ReasonCode.LOCAL, f"{bad_name}; {_NAME_RSE.format(fact.instance, fact.rse)}")
        for protocol in entry.protocols:
            if unsafe := protocol_problem(protocol):
                return Reason(ReasonCode.BAD_VALUE, f"{fact} {unsafe}; {fact.instance} must change it")
        own_storage = self._own_storage
        if entry.protocols and own_storage.makes_foreign_tokens:
            return Reason(ReasonCode.LOCAL, f"{fact}: {FOREIGN_TOKENS}")
        for protocol in entry.protocols:
            if overlap := own_storage.problem(protocol):
                return Reason(ReasonCode.OWN_STORAGE, f"{fact} {overlap}; else {fact.instance} must change it")
        same_name = self.session.execute(select(models.RSE.deleted).where(models.RSE.rse == rse_name(fact))).first()
        if needs_name and same_name is not None:
            return Reason(ReasonCode.LOCAL, _taken_rse_name(fact, same_name.deleted))
        return self._subscription_reason(fact, entry)

    def _subscription_reason(self, fact: Rse, entry: RseEntry) -> Optional[Reason]:
        """Says which subscription a new or restored RSE would break. For an existing RSE,
        `attempt` parks only the harmful change."""
        local = self.rows.reusable_rse(fact)
        if local is not None and not local.deleted:
            return None
        _, why = harmless_entry(self.session, fact, entry, None if local is None else local.id)
        return None if why is None else Reason(ReasonCode.LOCAL, f"{fact}: {why}")


def erased_here(did: Fact) -> Reason:
    """Returns the reason of a fact that needs a shared DID whose row has gone."""
    return Reason(ReasonCode.LOCAL, f"{did} is not in this Rucio any more; 'nsync diff --repair' restores it")


def _taken_rse_name(fact: Rse, is_deleted: bool) -> str:
    """Says what to do if another RSE has the name for `fact`. Rucio renames no deleted RSE."""
    name, other_name = rse_name(fact), shlex.quote(f"{rse_name(fact)}_NSYNC")
    way_out = "it is deleted, but keeps its name, so" if is_deleted else "rename it, or"
    set_attribute = f"{release.set_command('rse attribute')} {other_name} --key"
    return (
        f"an RSE called {name!r} exists here and is not {fact.instance}'s; {way_out} use another name:"
        f" 'rucio rse add {other_name}', '{set_attribute} {SHARED_NAME} --value {shlex.quote(fact.rse)}',"
        f" '{set_attribute} {ORIGIN} --value {fact.instance}'"
    )


def _scope_problem(scope: str) -> Optional[str]:
    wrong = _scope_name_problem(swapped(scope))
    if wrong is None:
        return None
    return f"{wrong}; the schema here must allow it, or {_how_to_rename(scope)}"


def _how_to_rename(scope: str) -> str:
    return (
        f"show the foreign scope under another name: add '{scope}:OTHER' to scope_map in the section [nsync] of"
        " rucio.cfg, and reload the node ('systemctl reload nsync', or SIGHUP). OTHER is a scope name that is unused"
        " here, and begins with no member's prefix"
    )


def _did_name_problem(name: str) -> Optional[str]:
    wrong = name_problem("name", name)
    if wrong is None:
        return None
    return f"{wrong}; its home must publish it under another name, or the schema here must allow it"


def _rse_name_problem(name: str) -> Optional[str]:
    if not is_valid("rse", name):
        return f"RSE name {name!r} is not allowed by this Rucio's schema"
    if len(name) > RSE_NAME_CHARS_MAX:
        return f"RSE name {name[:60]!r}… has {len(name)} characters; Rucio holds {RSE_NAME_CHARS_MAX}"
    return None


@lru_cache(maxsize=4096)
def _scope_name_problem(scope: str) -> Optional[str]:
    return name_problem("scope", scope)


def _path_reason(path: str) -> Optional[Reason]:
    if not is_path_below(path):
        return Reason(
            ReasonCode.BAD_VALUE,
            f"path {path!r} does not lie below its RSE's prefix; its instance must correct the replica",
        )
    return None


def is_row_of(row: Optional[Entry], entry: Optional[Entry]) -> bool:
    """Tells whether `row` is the fact that `entry` shows, perhaps in another state, and not a
    different DID of the same name."""
    if isinstance(row, DidEntry) and isinstance(entry, DidEntry):
        return row.identity.agrees(entry.identity)
    return row is not None and entry is not None
