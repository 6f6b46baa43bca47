"""Gives a user collections in a scope without a home, and lets Rucio say what they lose."""

from __future__ import annotations

import re
from itertools import count

from rucio.common.types import InternalAccount, InternalScope
from rucio.core import did as core_did
from rucio.core import replica, rse, scope
from rucio.db.sqla import models
from sqlalchemy import select

from nsync.core.namespace.keys import Did
from tests.support.scenarios import daemons

_NUMBERS = count()
_LINKS = (models.DataIdentifierAssociation, models.ConstituentAssociation)


class Bystanders:
    """The collections of one user. `at` has the `engine` and the `sessions` of a Rucio."""

    def __init__(self, at, vo="def"):
        self._at, self._vo, self._root = at, vo, InternalAccount("root", vo=vo)
        self.scope, self._before = f"mc{next(_NUMBERS)}", {}
        with at.sessions.begin() as session:
            scope.add_scope(InternalScope(self.scope, vo=vo), self._root, session=session)

    def dataset(self, name, file):
        """Makes a closed dataset with a file, within the closed container NAME-box."""
        self._collect(name, "DATASET", file)
        self.container(f"{name}-box", Did(self.scope, name))

    def container(self, name, child):
        self._collect(name, "CONTAINER", child)

    def archive(self, name, member):
        """Stores an archive that has this file as a member."""
        archive = Did(self.scope, name)
        with self._at.sessions.begin() as session:
            file = {**self._key(archive), "bytes": 10, "adler32": "00000001"}
            replica.add_replicas(rse.get_rse_id("DISK", self._vo, session=session), [file], self._root, session=session)
        self.pack(archive, member)
        self._note(name)

    def pack(self, archive, member=None):
        """Registers a member of an archive, by default a new one without a replica. Returns it."""
        member = member or Did(self.scope, f"in-{archive.name}.root")
        with self._at.sessions.begin() as session:
            file = {**self._key(member), "bytes": 10, "adler32": "00000001"}
            core_did.attach_dids(**self._key(archive), dids=[file], account=self._root, session=session)
        return member

    def harmed(self):
        """Runs Rucio's daemons until they are idle. Returns the names of those that have lost a
        link or a readable file, at any depth."""
        before = None
        while before != (before := self._counts()):
            daemons.run(self._at, "judge-cleaner", "judge-evaluator", "necromancer", "undertaker")
            daemons.reaper(self._at)
        return {name for name, had in self._before.items() if had - self._holdings(name)}

    def named_in(self, text):
        return set(re.findall(rf"\b{self.scope}:([\w-]+(?:\.zip)?)", text)) & self._before.keys()

    def logged_in(self, caplog):
        """Rucio's judge names each new collection too, at a lower level."""
        return self.named_in(" ".join(line.getMessage() for line in caplog.records if line.levelname == "WARNING"))

    def _key(self, did):
        return {"scope": InternalScope(did.scope, vo=self._vo), "name": did.name}

    def _collect(self, name, did_type, child):
        key = self._key(Did(self.scope, name))
        with self._at.sessions.begin() as session:
            core_did.add_did(**key, did_type=did_type, account=self._root, session=session)
            core_did.attach_dids(**key, dids=[self._key(child)], account=self._root, session=session)
            core_did.set_status(**key, open=False, session=session)
        self._note(name)

    def _note(self, name):
        self._before[name] = self._holdings(name)
        assert any(kind == "readable" for kind, *_ in self._before[name]), f"{name} has nothing to lose"

    def _counts(self):
        tables = (*_LINKS, models.DataIdentifier, models.RSEFileAssociation, models.ReplicaLock, models.UpdatedDID)
        with self._at.sessions() as session:
            return [session.query(table).count() for table in tables]

    def _holdings(self, name):
        holdings, dids = set(), [Did(self.scope, name)]
        with daemons.as_rucio(self._at), self._at.sessions.begin() as session:
            for did in dids:
                for link in _LINKS:
                    for row in session.scalars(select(link).filter_by(**self._key(did))):
                        dids.append(Did(row.child_scope.external, row.child_name))
                        holdings.add(("link", did, dids[-1]))
            files = replica.list_replicas(list(map(self._key, dids)), resolve_archives=True, session=session)
            return holdings | {("readable", file["name"]) for file in files if file["pfns"]}
