"""Holds what is the same for all records of a request, so that its transaction reads that once.

Others commit meanwhile. So a long transaction calls `renew` before the checks on which it relies.
"""

from __future__ import annotations

from functools import cached_property
from typing import Optional

from sqlalchemy.orm import Session

from nsync.core.charter.charter import Organisation
from nsync.core.namespace.keys import Did
from nsync.rucio_access.tables import own_instance, private_values, scope_names
from nsync.store import documents
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.transaction import Transaction
from nsync.web.auth.rights import DidName


class Context:
    """Reads each of its values when it is first needed."""

    def __init__(self, session: Session) -> None:
        self.connection = session.connection()

    @cached_property
    def tx(self) -> Optional[Transaction]:
        """Returns None while this Rucio is in no federation."""
        charter = documents.in_effect(self.connection)
        return None if charter is None else Transaction(self.connection, charter)

    @property
    def catalogue(self) -> Optional[Catalogue]:
        return None if self.tx is None else self.tx.catalogue

    @cached_property
    def own(self) -> Optional[own_instance.OwnInstance]:
        return own_instance.read(self.connection)

    @cached_property
    def private(self) -> private_values.PrivateKeys:
        return private_values.stored(self.connection)

    @cached_property
    def swaps(self) -> dict[str, str]:
        return scope_names.stored_swaps(self.connection)

    def common(self, did: DidName) -> Did:
        """Returns the name of a DID in the shared namespace."""
        return Did(self.swaps.get(did.scope, did.scope), did.name)

    def local(self, did: Did) -> DidName:
        """Returns the name that a DID of the shared namespace has in this Rucio."""
        return DidName(self.swaps.get(did.scope, did.scope), did.name)

    def home(self, did: DidName) -> Optional[Organisation]:
        return None if self.tx is None else self.tx.charter.home(self.common(did).scope)


def of(session: Session) -> Context:
    """Returns the context of the present transaction."""
    context: Optional[Context] = session.info.get(Context)
    return context if context is not None and context.connection is session.connection() else renew(session)


def renew(session: Session) -> Context:
    """Begins a context that sees the withdrawals, grants and charter as they are now."""
    context = session.info[Context] = Context(session)
    return context
