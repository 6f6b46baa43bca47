"""Finds the new versions whose shared files only the rule of an older version keeps (R9.11)."""

from __future__ import annotations

from collections.abc import Iterator
from shlex import quote

from sqlalchemy import select, text
from sqlalchemy.orm import Session

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.instance.checks import Fault, Subject
from nsync.records.true_names import SLASH
from nsync.records.versions import predecessor_of
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host.vouching import ORIGIN
from nsync.rucio_access.tables.lifetimes import has_lasting_copy_sql
from nsync.rucio_access.tables.lookup import internal
from nsync.store import schema
from nsync.store.records import versions
from nsync.store.records.documents import published_documents
from nsync.store.sql.bound_rows import has_row, same

FILES_MAX = 20
"""How many shared files of a version are examined. One rule usually keeps them all."""

_ROW = schema.record.c
_IS_OWN_RULE = f"(({same('q', 'scope', 'name', of='f')}) OR (q.scope = :scope AND q.name = :name))"
_IS_FOREIGN = has_row("rse_attr_map", "a", f"a.rse_id = s.rse_id AND a.key = '{ORIGIN}'")
_RSES = text(f"""
    SELECT DISTINCT r.rse FROM (
        SELECT child_scope AS scope, child_name AS name FROM contents
        WHERE scope = :scope AND name = :name AND replace(child_name, :own, '') = child_name LIMIT {FILES_MAX}
    ) f JOIN replicas s ON {same("s", "scope", "name", of="f")} JOIN rses r ON r.id = s.rse_id
    WHERE s.state = 'A' AND NOT {_IS_FOREIGN} AND NOT {has_lasting_copy_sql("f", _IS_OWN_RULE)}
    """)  # noqa: S608 - constants


def without_own_rule(subject: Subject) -> Iterator[Fault]:
    """Names each such PUBLIC version of this home, with the command that adds a rule."""
    connection, charter, me = subject.connection, subject.settings.charter, subject.settings.me
    # Only a version with a copied link is of a release whose uploads added no rules.
    may_be_one = versions.names_dids(connection) & (_ROW.state == fields.PUBLIC)
    rows = connection.execute(select(_ROW.scope, _ROW.name).where(may_be_one))
    own = sorted(Did(*row) for row in rows if charter.is_home(me, row.scope))
    catalogue = RucioTransaction(Session(bind=connection), charter, me).catalogue
    for did, document in published_documents(catalogue, own[: versions.LINKS_MAX]):
        if (older := predecessor_of(document)) is None:
            continue
        values = {"scope": internal(did.scope), "name": did.name, "own": did.name.replace("/", SLASH) + SLASH}
        if rses := sorted(connection.execute(_RSES, values).scalars()):
            yield Fault(
                f"{did} has no rule of its own for the files that it shares with {older}; run: rucio rule add"
                f" {quote(str(did))} --copies 1 --grouping NONE --rses {quote('|'.join(rses))}"
            )
