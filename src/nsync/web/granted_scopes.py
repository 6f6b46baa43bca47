"""Keeps the own users who may not use this instance's grants from changing a granted scope (R9.7).

The node signs whatever the rows of such a scope say, whoever has written them. So a request is
judged by all that it will change, whatever the site's policy has answered about what it names:

    Rucio's function        changes, beyond what its permission check names
    set_metadata(_bulk)     the columns of the children, with `recursive`
    delete_metadata         any DID: Rucio asks for no permission
    *_opendata_did          any DID that the site's policy lets the account change
    add_replicas            the files that it creates, also for `attach_dids` and `add_did`
    attach_dids_to_dids     the members that it creates in an archive, and DIRAC's parents
    add_dids                DIRAC's parents
    delete_replicas         the files that lose their last replica
    resurrect               any DID

Attaching foreign DIDs to own collections, rules, and more replicas of a file change no foreign DID.

The first two gaps would also let anybody change the site's own records at all members. So for any
other shared DID, the policy is asked whether the account may set its metadata.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping
from functools import cached_property
from typing import Any, Optional
from weakref import WeakKeyDictionary

import flask
from rucio.common.types import InternalAccount
from rucio.common.utils import is_archive
from rucio.core.account import has_account_attribute
from rucio.db.sqla import models
from rucio.gateway.permission import has_permission
from sqlalchemy import Connection, Select, func, literal, select, tuple_
from sqlalchemy.orm import Session

from nsync.rucio_access.host import release
from nsync.rucio_access.host.engine import searching_schema
from nsync.rucio_access.tables import own_instance
from nsync.rucio_access.tables.accounts import account_of, owner_of_scope
from nsync.rucio_access.tables.own_instance import OwnInstance
from nsync.rucio_access.tables.scope_names import stored_swaps
from nsync.rucio_access.tables.visibility import common_scope_of, is_parked, is_shared
from nsync.store import schema
from nsync.store.transaction import Transaction
from nsync.web.auth.rights import DidName, conditions_for
from nsync.web.error_responses import denial

ATTRIBUTE = "nsync"
"""Marks own accounts that can use the grants of other organisations, if it is True."""

OWN_SCOPE_S = 60
"""How long a process remembers that a scope is the site's own. Meanwhile a request there
costs no query."""

_DID, _CONTENT, _REPLICA = models.DataIdentifier, models.DataIdentifierAssociation, models.RSEFileAssociation
_RECURSIVE = set(_DID.__table__.c.keys()) - {"bytes", "adler32", "guid", "events", "eol_at"}
"""The keys that `recursive` passes on to the children (did_column_meta.py)."""
_OWN_UNTIL_S: WeakKeyDictionary[object, dict[str, float]] = WeakKeyDictionary()
"""The site's own scopes, for each engine."""

Arguments = Mapping[str, Any]


class Writer:
    """Judges what one account changes within one transaction."""

    def __init__(self, session: Session, account: InternalAccount) -> None:
        self.session, self.account = session, account
        self._is_granted: dict[str, bool] = {}

    def check(self, scopes: Iterable[str], what: str = "a DID") -> None:
        """Raises AccessDenied if the account may not change DIDs in one of these scopes."""
        for scope in sorted(set(scopes)):
            if self.is_barred(scope):
                command = f"{release.set_command('account attribute')} {self.account.external} --key {ATTRIBUTE}"
                raise denial(
                    f"this would change {what} in {scope}, which belongs to another member. To let your account use"
                    f" this instance's grant there, ask for: {command} --value True"
                )

    def check_shared(self, dids: Select[Any], key: str, value: Any) -> None:
        """Raises AccessDenied unless the account may set this key for the shared ones among `dids`,
        which selects a scope and a name. The policy is asked once for each scope and owner."""
        with searching_schema(connection := self.session.connection()):
            is_chosen = tuple_(_DID.scope, _DID.name).in_(dids)
            shared = is_shared(self.session, common_scope_of(_DID.scope, stored_swaps(connection)), _DID.name)
            query = select(_DID.scope, func.min(_DID.name)).where(is_chosen, shared).group_by(_DID.scope, _DID.account)
            examples = self.session.execute(query).all()
        for scope, name in examples:
            if _is_granted(self.session, scope.external):
                continue  # `check` has judged it
            issuer = self.account.external
            asked = {"scope": scope.external, "name": name, "key": key, "value": value, "issuer": issuer}
            if not has_permission(issuer, "set_metadata", asked, session=self.session).allowed:
                raise denial(
                    f"this would change the shared DID {scope.external}:{name}, whose metadata {issuer} may not set"
                )

    def is_barred(self, scope: str) -> bool:
        """Tells whether this instance has a grant for the scope that the account may not use."""
        if self.account.external == "root":
            return False
        if scope not in self._is_granted:
            self._is_granted[scope] = _is_granted(self.session, scope)
        return self._is_granted[scope] and not self._uses_grants

    @cached_property
    def _uses_grants(self) -> bool:
        is_admin = has_account_attribute(self.account, "admin", session=self.session)
        return bool(is_admin) or uses_grants(self.session, self.account)


def uses_grants(session: Session, issuer: InternalAccount) -> bool:
    """Tells whether an own account has ATTRIBUTE."""
    attribute = models.AccountAttrAssociation
    value = session.execute(
        select(attribute.value).where(attribute.account == issuer, attribute.key == ATTRIBUTE)
    ).scalar()
    return str(value).lower() in ("true", "1")


def _is_granted(session: Session, scope: str) -> bool:
    """Tells whether the node would publish a change in this scope by another organisation's grant.

    For example, atlas has granted cms a verb in `atlas.shared`. At cms, that scope is then granted.
    The other scopes of atlas are not, and neither are the local scopes of cms.
    """
    own_until_s = _OWN_UNTIL_S.setdefault(session.get_bind(), {})
    if time.monotonic() < own_until_s.get(scope, 0):
        return False
    owner = owner_of_scope(session, scope)
    if owner is None:
        return False  # there is no such scope, and Rucio refuses the request

    connection = session.connection()
    with searching_schema(connection):
        here = own_instance.read(connection)
        if here is not None:  # otherwise this Rucio is in no federation yet
            common_name = stored_swaps(connection).get(scope, scope)  # `scope_map` may have renamed it
            if _is_foreign(connection, here, common_name, owner):
                # This answer is not remembered, so that a new grant is guarded at once.
                rulings = Transaction(connection, here.charter).catalogue.rulings
                return bool(rulings.granted_scopes(here.me, common_name))
    own_until_s[scope] = time.monotonic() + OWN_SCOPE_S
    return False


def _is_foreign(connection: Connection, here: OwnInstance, scope: str, owner: InternalAccount) -> bool:
    """Tells whether a scope of this Rucio is that of another member. A private scope, which only
    has the name of one, is not."""
    home = here.charter.home(scope)
    if home is None or home.name == here.me.organisation:
        return False
    if owner.external.startswith(account_of("")):
        return True  # nsync has made it for the data of its home

    # A local account owns it. Then it is private, unless this site shares it as a whole, or the
    # node wrote foreign DIDs into it before that account got it.
    shared, listed = schema.shared_scope.c, schema.did.c
    if connection.scalar(select(shared.scope).where(shared.scope == scope)):
        return True
    is_written = (listed.scope == scope) & listed.type.is_not(None) & ~is_parked(listed.scope, listed.name)
    return bool(connection.scalar(select(listed.name).where(is_written).limit(1)))


# ---- what each function changes; web.replacements puts these checks before them


def _before_rucio(check: Callable[[Writer, Arguments], None]) -> Callable[[Callable[..., Any], Arguments], Any]:
    """Turns a check into a wrapper, which runs the check and then Rucio's function."""

    def wrapper(function: Callable[..., Any], arguments: Arguments) -> Any:
        # Rucio's views name the account. Those of nsync do not, and ask a `Writer` themselves.
        environ, session = flask.request.environ, arguments.get("session")
        if environ.get("issuer") is not None:
            assert session is not None, "Rucio's gateway begins each transaction"
            writer: Optional[Writer] = flask.g.get("nsync_writer")
            if writer is None or writer.session is not session:
                writer = flask.g.nsync_writer = Writer(session, InternalAccount(environ["issuer"], vo=environ["vo"]))
            check(writer, arguments)
        return function(**arguments)

    return wrapper


@_before_rucio
def check_named_did(writer: Writer, arguments: Arguments) -> None:
    """Checks the DID that the arguments name."""
    writer.check([arguments["scope"].external])


@_before_rucio
def check_listed_dids(writer: Writer, arguments: Arguments) -> None:
    """Checks each DID of the argument `dids`."""
    writer.check(item["scope"].external for item in arguments["dids"])


@_before_rucio
def check_metadata(writer: Writer, arguments: Arguments) -> None:
    """Checks the DID, and with `recursive` its children."""
    writer.check([arguments["scope"].external])
    if not arguments.get("recursive") or writer.account.external == "root":
        return
    values = {arguments["key"]: arguments["value"]} if "key" in arguments else dict(arguments["meta"])
    if not (passed_on := sorted(_RECURSIVE.intersection(values))):
        return
    parent = {"scope": arguments["scope"], "name": arguments["name"]}
    # With this lock, nothing is attached between the check and Rucio's update.
    writer.session.execute(select(_DID.name).filter_by(**parent).with_for_update())
    scopes = writer.session.scalars(select(_CONTENT.child_scope).filter_by(**parent).distinct()).all()
    writer.check((scope.external for scope in scopes), f"content of {parent['scope'].external}:{parent['name']}")
    for key in passed_on:
        writer.check_shared(select(_CONTENT.child_scope, _CONTENT.child_name).filter_by(**parent), key, values[key])


@_before_rucio
def check_deleted_key(writer: Writer, arguments: Arguments) -> None:
    """Checks the DID, and asks the policy, which Rucio does not."""
    writer.check([arguments["scope"].external])
    named = select(literal(arguments["scope"].internal), literal(arguments["name"]))
    writer.check_shared(named, arguments["key"], None)


@_before_rucio
def check_attachments(writer: Writer, arguments: Arguments) -> None:
    """Checks each parent, and the files that Rucio would create in an archive."""
    for attachment in arguments["attachments"]:
        writer.check([attachment["scope"].external])
        if is_archive(attachment["name"]):
            _check_existing(writer, attachment["dids"], _DID, "a new file")


@_before_rucio
def check_added_replicas(writer: Writer, arguments: Arguments) -> None:
    """Checks the files that Rucio would create."""
    _check_existing(writer, arguments["files"], _DID, "a new file")


@_before_rucio
def check_deleted_replicas(writer: Writer, arguments: Arguments) -> None:
    """Checks the files that Rucio would delete with their last replica."""
    is_elsewhere = _REPLICA.rse_id != arguments["rse_id"]
    _check_existing(writer, arguments["files"], _REPLICA, "a file, by its last replica,", is_elsewhere)


def _check_existing(writer: Writer, files: Iterable[Arguments], table: Any, what: str, *conditions: Any) -> None:
    """Counts each file as changed that has no such row in `table`."""
    named = {DidName(file["scope"].external, file["name"]) for file in files}
    barred = {file for file in named if writer.is_barred(file.scope)}
    for scope, part in conditions_for(barred.copy(), table.scope, table.name):
        names = writer.session.scalars(select(table.name).where(part, *conditions))
        barred -= {DidName(scope, name) for name in names}
    writer.check((file.scope for file in barred), what)
