"""Writes the rows of uploaded files into Rucio's tables.

Rucio's functions take some ten statements for each file. So they get only the first file of each
scope, and the database copies its rows for the others. Then all files have what this Rucio's
release and policy decide, such as the lifetime of a rule at a scratch disk.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import groupby
from operator import itemgetter
from typing import Any
from uuid import uuid4

from rucio.common.exception import DatabaseException
from rucio.common.policy import get_policy
from rucio.common.types import InternalAccount, InternalScope
from rucio.core import account_counter, rse_counter
from rucio.core.did import attach_dids
from rucio.core.replica import add_replicas
from rucio.core.rule import add_rule
from rucio.db.sqla import models
from rucio.db.sqla.constants import RuleState
from sqlalchemy import BigInteger, Column, String, insert, select, true
from sqlalchemy.orm import Session

from nsync.rucio_access.tables.staging import Stage, as_column_value, same_key, staged_table
from nsync.web.uploads.missing import Missing
from nsync.web.uploads.request import Upload, UploadedFiles

RULE = {"copies": 1, "grouping": "NONE", "weight": None, "lifetime": None, "locked": False, "subscription_id": None}
"""Describes the rule that each stored file gets."""

_TEXTS = ("scope", "name", "adler32", "md5", "rule_id")
_STAGED = staged_table("uploaded", *(Column(name, String) for name in _TEXTS), Column("bytes", BigInteger))
_FILE = {name: _STAGED.c[name] for name in ("scope", "name", "bytes", "adler32", "md5")}
_DIDS = models.DataIdentifier.__table__
_RULES = (models.ReplicationRule, models.ReplicationRuleHistoryRecent, models.ReplicationRuleHistory)


class UploadRows:
    """Writes the rows of one upload within one transaction."""

    def __init__(self, session: Session, upload: Upload) -> None:
        self._session, self._upload, self._stage = session, upload, Stage(session)
        self._account = InternalAccount(upload.issuer)
        self._staged = 0

    def store(self, missing: Missing, is_trial: bool) -> None:
        """Adds the files, and their replicas with a rule for each. A trial, which the caller
        rolls back, leaves out the rules that cannot be copied: they take longer than all else."""
        new = {(file["scope"], file["name"]) for file in missing.new}
        for files in _by_scope(missing.to_store):
            for are_new in (True, False):
                if alike := [file for file in files if ((file["scope"], file["name"]) in new) == are_new]:
                    self._store(missing.rse_id, alike, are_new, is_trial)

    def attach(self, files: UploadedFiles) -> None:
        """Adds files to the dataset. Rucio's function also gets the archives, for which it marks
        the dataset."""
        scope, name, first = InternalScope(self._upload.scope), self._upload.dataset, _internal(files[0])
        by_rucio = [files[0], *(file for file in files[1:] if file.get("is_archive"))]
        attach_dids(scope, name, list(map(_internal, by_rucio)), self._account, session=self._session)
        if to_copy := [file for file in files[1:] if not file.get("is_archive")]:
            self._put(to_copy)
            values = {key: _DIDS.c[key] for key in ("bytes", "adler32", "md5", "guid", "events")}
            values.update(child_scope=_STAGED.c.scope, child_name=_STAGED.c.name)
            like = {"scope": scope, "name": name, "child_scope": first["scope"], "child_name": first["name"]}
            source = _STAGED.join(_DIDS, same_key(_DIDS, _STAGED, "scope", "name"))
            self._copy(models.DataIdentifierAssociation, like, values, source)

    def _store(self, rse_id: str, files: UploadedFiles, are_new: bool, is_trial: bool) -> None:
        """Stores files of one scope that are all new, or all known. Rucio's functions write the
        rows of the first one, which are then copied for the rest if that gives the same result."""
        first, *rest = files
        self._add_replicas(rse_id, [first])
        if not rest:
            self.add_rules([first])
            return
        self._put(rest)
        if are_new:
            self._copy(models.DataIdentifier, _internal(first), _FILE)
        (rule_id,) = self.add_rules([first])
        if self._can_copy_rule(rule_id, are_new):
            self._copy_replica_and_rule(rse_id, rule_id, first, rest)
        elif not is_trial:
            self._add_replicas(rse_id, rest)
            self.add_rules(rest)

    def _can_copy_rule(self, rule_id: str, are_new: bool) -> bool:
        """Tells whether the rule of the first file would be the same for the others. Tape may need
        a request for each file, and ATLAS ends a rule by the metadata of its file."""
        rule = models.ReplicationRule
        is_ok = self._session.scalar(select(rule.state).where(rule.id == rule_id)) == RuleState.OK
        return bool(is_ok and (are_new or get_policy() != "atlas"))

    def _copy_replica_and_rule(self, rse_id: str, rule_id: str, first: Mapping[str, Any], rest: UploadedFiles) -> None:
        """Copies the replica, the rule and the lock of `first` for the staged files `rest`, and
        raises Rucio's counters for them."""
        like = _internal(first)
        self._copy(models.RSEFileAssociation, {**like, "rse_id": rse_id}, _FILE)
        named = {"scope": _STAGED.c.scope, "name": _STAGED.c.name}
        for model in _RULES:
            self._copy(model, {**like, "id": rule_id}, {**named, "id": _STAGED.c.rule_id})
        locks = {**named, "rule_id": _STAGED.c.rule_id, "bytes": _STAGED.c.bytes}
        self._copy(models.ReplicaLock, {**like, "rule_id": rule_id}, locks)
        size = sum(file["bytes"] for file in rest)
        rse_counter.increase(rse_id, len(rest), size, session=self._session)
        account_counter.increase(rse_id, self._account, len(rest), size, session=self._session)

    def _add_replicas(self, rse_id: str, files: UploadedFiles) -> None:
        replicas = [
            {**_internal(file), **{key: file.get(key) for key in ("bytes", "adler32", "md5")}} for file in files
        ]
        add_replicas(rse_id, replicas, self._account, False, session=self._session)

    def add_rules(self, files: UploadedFiles) -> list[str]:
        """Gives each file a rule at the RSE, and returns their ids."""
        dids, rse = list(map(_internal, files)), self._upload.rse
        return list(add_rule(dids=dids, account=self._account, rse_expression=rse, **RULE, session=self._session))

    def _put(self, files: UploadedFiles) -> None:
        """Stages the files for `_copy`, each with a new id for its rule."""
        rows = [
            (file["scope"], file["name"], file.get("adler32"), file.get("md5"), uuid4().hex, file["bytes"])
            for file in files
        ]
        self._stage.put(_STAGED, rows)
        self._staged = len(rows)

    def _copy(self, model: Any, like: Mapping[str, Any], values: Mapping[str, Any], source: Any = _STAGED) -> None:
        """Adds for each staged file a copy of the row that has the key `like`, with `values`."""
        self._session.flush()
        table = model.__table__
        first = select(table).where(*(table.c[key] == value for key, value in like.items())).limit(1).subquery()
        columns = [values.get(column.key, first.c[column.key]) for column in table.c]
        columns = [
            as_column_value(to, column) if column is _STAGED.c.rule_id else column
            for to, column in zip(table.c, columns)
        ]
        rows = select(*columns).select_from(source.join(first, true()))
        statement = insert(table).from_select(list(table.c), rows).execution_options(preserve_rowcount=True)
        if self._session.connection().execute(statement).rowcount != self._staged:
            raise DatabaseException(f"Rucio's table {table.name} has changed meanwhile; run the upload again")


def _by_scope(files: UploadedFiles) -> Iterator[UploadedFiles]:
    scope = itemgetter("scope")
    return (list(group) for _, group in groupby(sorted(files, key=scope), scope))


def _internal(file: Mapping[str, Any]) -> dict[str, Any]:
    return {"scope": InternalScope(file["scope"]), "name": file["name"]}
