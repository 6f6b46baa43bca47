"""Plays the histories with a follower behind the peer, and holds its Rucio against the model too.

A follower deletes no DID and no state. So it may have more than is shared, but only bare rows.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any
from unittest.mock import patch

from rucio.db.sqla import session as rucio_session
from sqlalchemy import Engine, text
from sqlalchemy.orm import sessionmaker

from nsync import Namespace
from nsync.follower.rounds import BULK_DIDS, Follower
from tests.models.reference.bridge import DID, OPEN, PUBLIC, STATE, VALUE, Fact, names
from tests.support.follower import oracle
from tests.support.follower.site import ROUNDS_MAX, VO, empty, postgresql_engine
from tests.support.histories import facts
from tests.support.histories.acts import PEER
from tests.support.histories.members import Template
from tests.support.histories.player import BrokenPromise, Player
from tests.support.histories.search import Search
from tests.support.histories.snapshots import PostgresSnapshots
from tests.support.programs.postgres import SCHEMA, Server


class FollowerSearch(Search):
    """With `is_bulk`, a round of the follower also takes only two DIDs."""

    through = "--through follower "

    def __init__(self, name: str, template: Template, is_bulk: bool, server: Server) -> None:
        super().__init__(name, template, is_bulk)
        self._engine = self.enter_context(postgresql_engine(server))
        oracle.drop_other_defaults(self._engine)

    def _new_player(self) -> Player:
        empty(self._engine)
        return _FollowedPlayer(super()._new_player(), self._engine, 2 if self._is_bulk else BULK_DIDS)


class _FollowedPlayer(Player):
    name = VO

    def __init__(self, plain: Player, engine: Engine, bulk: int) -> None:
        snapshots = {**plain.snapshots, VO: PostgresSnapshots(engine)} if plain.snapshots else {}
        super().__init__(plain.world, plain.instances, snapshots, plain._old_node)
        self.engine, self._bulk = engine, bulk

    def fingerprint(self) -> Hashable:
        return hash((super().fingerprint(), self.now.rows.get(VO)))

    def _update_peer(self) -> None:
        super()._update_peer()
        if self.now.rows[PEER] != self.model.shared:
            return  # the peer itself is judged first
        self._follow()
        self._set(rows={**self.now.rows, VO: (rows := facts.rows_at(self))})
        self._require_none("the follower lacks", self.model.shared - rows)
        self._require_none("the follower has", [fact for fact in rows - self.model.shared if not self._is_bare(fact)])

    def _is_bare(self, fact: Fact) -> bool:
        if fact.kind == STATE:
            return fact.value != PUBLIC
        has_left = fact.name in self.model.ever_shared - names(self.model.shared)
        if fact.kind == VALUE:
            return has_left and fact.key == "campaign" and fact.name not in self.model.withdrawn
        return has_left and fact.kind in (DID, OPEN)

    def _follow(self) -> None:
        sidecar = Namespace(self.instances[PEER].bridge.peer_log)
        sidecar._database.rucio_instance = PEER
        follower = Follower(sidecar, VO, bulk=self._bulk)
        with patch.multiple(rucio_session, _ENGINE=self.engine, _MAKER=sessionmaker(bind=self.engine)):
            for _ in range(ROUNDS_MAX):
                if not (report := follower.round()).has_more:
                    break
        if report.has_more or report.misfits:
            raise BrokenPromise(f"the follower ends with {report.misfits or report.position}")

    def query(self, sql: str, **values: Any) -> list[tuple[Any, ...]]:
        """Reads the follower's Rucio, without the VO in its scopes."""
        with self.engine.begin() as connection:
            connection.exec_driver_sql(f"SET LOCAL search_path = {SCHEMA}, public")
            rows = connection.execute(text(sql), values)
            return [tuple(value and value.replace(f"@{VO}", "") for value in row) for row in rows]
