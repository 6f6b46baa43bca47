"""Finds the local copies that a changeset takes away from their rules, and keeps them (R5.8).

A changeset may move a file, or take it out of one of two datasets below a rule. So the files are
noted before each detachment, and looked at again when all attachments are written.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from more_itertools import chunked
from rucio.db.sqla import models
from rucio.db.sqla.constants import DIDReEvaluation
from sqlalchemy import Column, DateTime, MetaData, String, Table, bindparam, text

from nsync.core.namespace.keys import Attachment, Did
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import Names, external, look_up, names_of, utc_now
from nsync.rucio_access.tables.rse_names import ORIGIN
from nsync.rucio_access.tables.staging import Stage
from nsync.rucio_bridge.incoming.keeping import containers
from nsync.rucio_bridge.incoming.keeping.containers import KEPT_SCOPE, Keeping
from nsync.store.sql.bound_rows import KEYS_MAX
from nsync.store.sql.bulk_insert import bulk_insert
from nsync.store.sql.queries import using_indexes

_LEAVING = Table(
    "nsync_stage_leaving",
    MetaData(),
    *(Column(name, String, primary_key=True) for name in ("rule", "scope", "name")),
    *(Column(name, String) for name in ("from_scope", "from_name")),
    prefixes=["TEMPORARY"],
)
"""The files that were below a detachment, with each rule that protects a local copy of
them."""


class Keeper:
    """Keeps copies within one try to write a batch."""

    def __init__(self, tx: RucioTransaction, stage: Stage) -> None:
        self._tx, self._session, self._stage = tx, tx.session, stage
        self._ruled: set[Did] = set()
        """The collections with rules above a detachment."""
        self._filled: set[Did] = set()
        """The collections that got content."""
        self.warnings: list[str] = []
        """What was kept, for the log."""

    def note_detaching(self, links: Collection[Attachment]) -> None:
        """Notes the protected files below these attachments. Call it while they are there."""
        if ruled := self._with_rules({link.parent for link in links}):
            self._ruled |= ruled
            self._stage.gathered(_LEAVING)
            self._note({names_of(link.child): names_of(link.parent) for link in links})

    def _note(self, leaving: Mapping[Names, Names]) -> None:
        """Notes the protected files among and below some DIDs, each given with the collection that
        it leaves.

        If a file has a local copy, all its locks count: a rule that still copies it may be about to
        replace the one that protects it. Without a local copy there is nothing to lose.
        """
        locks = list(look_up(self._session, _LOCK, "locks c", _AT, leaving))
        with_copy = {(scope, name) for _, scope, name, is_copy in locks if is_copy}
        rows = {
            (rule, scope, name, *leaving[scope, name]) for rule, scope, name, _ in locks if (scope, name) in with_copy
        }
        bulk_insert(self._tx.connection, _LEAVING.name, _LEAVING.columns.keys(), sorted(rows), skip_known=True)

        # The content of a collection leaves the same parent as that collection.
        columns = "c.scope, c.name, c.child_scope, c.child_name"
        links = look_up(self._session, columns, "contents c", _AT, leaving, many=True)
        for part in chunked(links, KEYS_MAX):
            self._note({(child_scope, child): leaving[scope, name] for scope, name, child_scope, child in part})

    def note_attached(self, links: Collection[Attachment]) -> None:
        """Notes attachments that may bring kept files back."""
        self._filled.update(link.parent for link in links)

    def finish(self, batch: str, now_ms: int) -> None:
        """Keeps the noted files that are not below their rules any more, and gives back those that
        are below them again."""
        if not self._ruled and not self._filled:
            return
        if any(did.scope == KEPT_SCOPE for did in self._ruled):
            containers.recover(self._tx.connection)  # a command may write before any node has started
        # Read first: a container that is made below has nothing to give back yet.
        keepings = containers.keepings(self._tx.connection)
        if self._ruled:
            self._keep_detached(keepings, batch, now_ms)
        if keepings:
            self._give_back_attached(keepings)

    def _keep_detached(self, keepings: Sequence[Keeping], batch: str, now_ms: int) -> None:
        self._stage.analyse(_LEAVING)
        made_by_nsync = {keeping.container for keeping in keepings}
        for did in sorted(self._ruled):
            if did.scope == KEPT_SCOPE and did.name not in made_by_nsync:
                continue  # users have put this rule on kept files themselves
            for rule in containers.rules_of(self._session, *names_of(did)):
                self._keep(rule, batch, now_ms)

    def _give_back_attached(self, keepings: Sequence[Keeping]) -> None:
        with_new_content = {*self._filled, *self._tx.rows.ancestors_of(self._filled)}
        for keeping in keepings:
            if Did(external(keeping.scope), keeping.name) in with_new_content:
                self._give_back(keeping)

    def _with_rules(self, collections: set[Did]) -> set[Did]:
        """Returns those of `collections`, and of all above them, that have a rule."""
        above = list(map(names_of, collections.union(self._tx.rows.ancestors_of(collections))))
        rows = look_up(self._session, "r.scope, r.name", "rules r", ("r.scope", "r.name"), above)
        return {Did(external(scope), name) for scope, name in rows}

    def _keep(self, rule: models.ReplicationRule, batch: str, now_ms: int) -> None:
        """Puts the noted files that have left the DID of one rule into its dataset of kept
        files."""
        values = {"rule": rule.id, "scope": rule.scope.internal, "name": rule.name}
        with using_indexes(self._tx.connection):
            self._session.execute(_FORGET_STILL_BELOW, values)
            count = self._session.execute(_COUNT, values).scalar_one()
            if not count:
                return
            keeping = containers.keeping_for(self._session, rule)
            containers.add_dataset(self._session, keeping, rule.account)
            is_new = containers.is_taken_over(self._session, keeping)  # to the rules that users have added
            self._session.execute(_ATTACH, {**values, "dataset": keeping.dataset, "new": is_new, "now": utc_now()})
            if is_new:
                containers.evaluate(self._session, KEPT_SCOPE, keeping.dataset, DIDReEvaluation.ATTACH)
            self._session.execute(_REMEMBER, {**values, "changeset": batch, "now_ms": now_ms})
        self.warnings.append(
            f"{batch} takes {count} protected files out of {keeping.scope}:{keeping.name}. Rule {rule.id} of"
            f" {rule.account} keeps them, and is now on {KEPT_SCOPE}:{keeping.container}; 'nsync did kept' lists them"
        )

    def _give_back(self, keeping: Keeping) -> None:
        """Takes the files that are below the rule's own collection again out of the kept ones."""
        if containers.is_taken_over(self._session, keeping):
            return
        with using_indexes(self._tx.connection):
            self._session.execute(
                _DETACH_RETURNED, {"scope": keeping.scope, "name": keeping.name, "dataset": keeping.dataset}
            )
        containers.end_if_unused(self._session, keeping)


_AT = ("c.scope", "c.name")
_LOCK = f"""
    replace(CAST(c.rule_id AS VARCHAR(36)), '-', '') AS rule, c.scope, c.name,
    (c.state = 'O' OR EXISTS (
        SELECT 1 FROM requests q
        WHERE q.scope = c.scope AND q.name = c.name AND q.dest_rse_id = c.rse_id
        AND CAST(q.state AS VARCHAR(1)) IN ('G', 'S', 'D')
    )) AND NOT EXISTS (SELECT 1 FROM rse_attr_map a WHERE a.rse_id = c.rse_id AND a.key = '{ORIGIN}')
    """
"""The rule and the file of a lock, and whether it protects a copy at a local RSE. A transfer
that FTS has got counts as a copy: Rucio learns only later that its bytes have arrived."""

_IS_BELOW = """
    EXISTS (
        SELECT 1 FROM contents c
        WHERE c.child_scope = {scope} AND c.child_name = {name} AND ((c.scope, c.name) IN (
            WITH RECURSIVE below (scope, name) AS (
                SELECT CAST(scope AS TEXT), CAST(name AS TEXT) FROM dids WHERE scope = :scope AND name = :name
                UNION
                SELECT i.child_scope, i.child_name
                FROM below b JOIN dids d ON d.scope = b.scope AND d.name = b.name AND d.did_type = 'C'
                JOIN contents i ON i.scope = d.scope AND i.name = d.name
            )
            SELECT scope, name FROM below
        )) IS TRUE
    )
    """
"""The condition that a file lies in the collection `:scope`:`:name`, at any depth. With IS
TRUE, PostgreSQL hashes the datasets once."""

_FORGET_STILL_BELOW = text(
    f"DELETE FROM {_LEAVING.name} WHERE rule = :rule AND"
    + _IS_BELOW.format(scope=f"{_LEAVING.name}.scope", name=f"{_LEAVING.name}.name")
)
_COUNT = text(f"SELECT count(*) FROM {_LEAVING.name} WHERE rule = :rule")
_ATTACH = text(
    f"""
    INSERT INTO contents (
        scope, name, child_scope, child_name, did_type, child_type, bytes, adler32, md5, guid, events,
        rule_evaluation, created_at, updated_at
    )
    SELECT '{KEPT_SCOPE}', :dataset, d.scope, d.name, 'D', 'F', d.bytes, d.adler32, d.md5, d.guid, d.events,
        :new, :now, :now
    FROM {_LEAVING.name} l CROSS JOIN dids d
    WHERE l.rule = :rule AND d.scope = l.scope AND d.name = l.name
    ON CONFLICT DO NOTHING
    """
).bindparams(bindparam("now", type_=DateTime))
_REMEMBER = text(
    f"""
    INSERT INTO nsync_kept_file (scope, name, from_scope, from_name, changeset, since_ms)
    SELECT scope, name, from_scope, from_name, :changeset, :now_ms FROM {_LEAVING.name} WHERE rule = :rule
    ON CONFLICT (scope, name) DO UPDATE SET from_scope = excluded.from_scope, from_name = excluded.from_name,
        changeset = excluded.changeset, since_ms = excluded.since_ms
    """
)
_DETACH_RETURNED = text(
    f"DELETE FROM contents WHERE scope = '{KEPT_SCOPE}' AND name = :dataset AND"
    + _IS_BELOW.format(scope="contents.child_scope", name="contents.child_name")
)
