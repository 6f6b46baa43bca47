"""Plays the histories at a Rucio without a node, which a sidecar imports. A run is a round in which
each removal waits, and an audit is one that removes. Readers are held against the model.

An import sees only states. So it may differ from the model in these ways, and no others:

- A file that was erased in a dataset is lost, and may stay there.
- A link that has been shared is not late.
- Readers may get less while a removal waits, or a record is reopened.
- A record that was erased and made again without a state may stay SUSPENDED.
"""

from __future__ import annotations

import tempfile
from collections.abc import Hashable
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

from rucio.core.authentication import get_auth_token_user_pass
from rucio.core.identity import add_account_identity
from rucio.db.sqla.constants import IdentityType

from nsync.importing.remote import connection, remotes
from nsync.instance.dialogue import Dialogue
from tests.models.reference.bridge import DID, FILE, LINK, OPEN, STATE, SUSPENDED, Fact, Facts, names, records
from tests.support.bridge.remote import SourceServer
from tests.support.databases.instances import ROOT, settle
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.histories import acts, facts
from tests.support.histories.acts import HOME, PEER, SCOPE, USER_ACTS, Act
from tests.support.histories.player import BrokenPromise, Player
from tests.support.histories.search import Search
from tests.support.histories.snapshots import PostgresSnapshots
from tests.support.scenarios.steps import add_tape

SIDECAR, LOST = "sidecar", "lost"


class ImportSearch(Search):
    """Needs a template on PostgreSQL. With `is_bulk`, no removal waits."""

    through = "--through import "

    def _new_player(self) -> Player:
        enter, (place, server) = self._databases.enter_context, self._template
        instances = {}
        for role, name in ((HOME, HOME), (SIDECAR, HOME), (PEER, PEER)):
            instances[role] = enter(closing(PostgresInstance(enter(server.database(template=place)), name)))
        source, sidecar, peer = instances.values()
        source.add_scope(SCOPE)
        add_tape(source)
        for instance in (sidecar, peer):
            instance.move_disk()
            instance.bridge.share([])
        columns = "section, opt, value, created_at, updated_at"
        sidecar.edit(f"INSERT INTO configs ({columns}) VALUES ('nsync', 'sidecar', 'x', now(), now())")

        token_file = Path(enter(tempfile.TemporaryDirectory()), "token")
        with source.session() as session:
            add_account_identity("reader", IdentityType.USERPASS, ROOT, "a@example.org", password="x", session=session)
            token_file.write_text(get_auth_token_user_pass(ROOT, "reader", "x", "test", session=session)["token"])
        source.edit("UPDATE tokens SET expired_at = '2100-01-01'")
        enter(patch.object(remotes, "own_database", lambda: sidecar.bridge.database))
        enter(patch.object(connection, "PAUSES_S", ()))
        player = _ImportedPlayer(
            self._world, instances, {role: PostgresSnapshots(at.engine) for role, at in instances.items()}
        )
        player.options = remotes.RemoteOptions(
            enter(SourceServer().listening(source)),
            remotes.SourceLogin(token_file=token_file),
            remotes.SourceChoice(rse="DISK", renames=(("DISK", "SOURCE"),)),
            percent_max=100 if self._is_bulk else 0,
        )
        return player


class _ImportedPlayer(Player):
    options: remotes.RemoteOptions

    def fingerprint(self) -> Hashable:
        return hash((self.model, frozenset(self.now.rows.items())))

    def is_possible(self, words: str) -> bool:
        return acts.parse(words).verb in (*USER_ACTS, "run", "audit") and super().is_possible(words)

    def _use_rucio(self, act: Act) -> bool:
        before, is_done = self.now.rows[HOME], super()._use_rucio(act)
        after = self.now.rows[HOME]
        lost = {fact for fact in self.now.rows.get(LOST, ()) if fact not in after}
        if act.verb == "erase" and str(act.dids[0]) in names(before, DID, FILE):
            lost |= {fact for fact in before - after if fact.kind in (DID, LINK) and str(act.dids[0]) in fact.dids}
        self._set(rows={**self.now.rows, LOST: frozenset(lost)})
        return is_done

    def run(self) -> list:
        self._round(self.options)
        return []

    def audit(self) -> None:
        self._run_if_needed()
        if reopened := self._reopened():
            self._round(self.options._replace(percent_max=100))
        for name in sorted(reopened):
            self.do(f"close {name.partition(':')[2]}")
        if reopened or self._waits:
            self._round(self.options._replace(percent_max=100))

    def _reopened(self) -> frozenset[str]:
        return records(self.model.rows) & names(self.model.rows, OPEN)

    def _round(self, options: remotes.RemoteOptions) -> None:
        before = self.now.rows[SIDECAR]
        (report,) = remotes.RemoteImport(options, Dialogue()).rounds(lambda: remotes.RoundReport(lambda _: None))
        self._waits = any(report.waiting)
        if report.error or (
            report.problem and not report.is_empty and not self._reopened() and not self.now.rows[LOST]
        ):
            raise BrokenPromise(f"the import says: {report.error or report.problem}")
        if report.hidden and _shape(before) <= self.model.rows and records(before) <= records(self.model.rows):
            raise BrokenPromise(f"nothing is taken back, and the import hides {report.hidden}")
        settle([self.instances[SIDECAR], self.instances[PEER]])
        self._set(model=self.model._replace(shared=before).after_run(), writer=None)
        self._set(rows={**self.now.rows, **{role: facts.rows_at(self.instances[role]) for role in (SIDECAR, PEER)}})

        remade = names(self.now.rows[SIDECAR], STATE, SUSPENDED) & (records(before) - records(self.model.rows))
        at_most = self._for_readers(self.now.rows[LOST])
        at_least = self._for_readers(frozenset(Fact(STATE, name, "", SUSPENDED) for name in remade))
        for role in (SIDECAR, PEER):
            found = facts.found_by_readers(self.instances[role], self.now.rows[role])
            self._require_none(f"a reader at the {role} has", found - at_most)
            if not (self._waits or self._reopened() or report.problem):
                self._require_none(f"a reader at the {role} lacks", at_least - found)
        self._require_none(
            "the peer has", [Fact(DID, name) for name in names(self.now.rows[PEER]) - self.model.ever_shared]
        )

    def _for_readers(self, more: Facts) -> Facts:
        return _shape(self.model._replace(rows=self.model.rows | more).after_run().for_readers())


def _shape(rows: Facts) -> Facts:
    return frozenset(fact for fact in rows if fact.kind in (DID, LINK))
