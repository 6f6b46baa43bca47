"""Stands in for the storages, the node and the gossip while an in-process instance releases
copies.
tests/system/preservation has the real ones."""

from __future__ import annotations

from contextlib import contextmanager

from nsync.instance.dialogue import Dialogue
from nsync.preservation.releasing.commands import release_kept
from nsync.preservation.releasing.outside import Outside
from tests.support.bridge.curating import settle_and_compare


class InProcess(Outside):
    """Each replica is right, except at the instances in `down`, and when read at those in
    `rotten`."""

    def __init__(self, at, peers=(), down=(), rotten=(), unheard=()):
        self.at, self.peers, self.down, self.rotten, self.unheard = at, peers, down, rotten, unheard

    @contextmanager
    def storages(self, tick):
        def ask(files, must_read):
            failing = {*self.down, *(self.rotten if must_read else ())}
            return [f"{rse.name} fails" if rse.fact.instance in failing else "" for rse, _ in files]

        yield ask

    def aliases(self, host):
        return ()

    def let_node_work(self):
        settle_and_compare([self.at])
        return True

    def exchange(self, peers, since_ms):
        settle_and_compare([self.at, *self.peers])
        return set(peers) - set(self.unheard)


def release(at, *dids, last_too=False, outside=None, only_withdrawn=False):
    return release_kept(at.bridge.database, dids, Dialogue(), last_too, outside or InProcess(at), only_withdrawn)
