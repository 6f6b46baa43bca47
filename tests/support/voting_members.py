"""Provides three members that vote with the real commands, without running nodes."""

from __future__ import annotations

import pytest

from nsync.store import documents
from nsync.store.sql.transactions import writing
from tests.support.charters import key, naming
from tests.support.federation_commands import root_of
from tests.support.fixed_keys import ROOTS
from tests.support.nodes import Federation, nsync

NEW, SPARE = key("new root"), key("spare root")


class Members:
    """Runs commands at three members, and passes the documents on after each."""

    def __init__(self, federation):
        self.sites = self.atlas, self.cms, self.belle2 = [federation.site(name) for name in ROOTS]
        for site in self.sites:
            root_of(site)
        self.new, self.spare = federation.directory / "new.key", federation.directory / "spare.key"
        NEW.save(self.new)
        SPARE.save(self.spare)

    def known(self, site):
        with site.engine.connect() as connection:
            return documents.known(connection)

    def spread(self, new):
        for site in self.sites:
            with writing(site.engine) as connection:
                assert not documents.learn(connection, new)[1]

    def says(self, site, *words, code=0):
        done = nsync(site, *words, "--yes")
        assert done.returncode == code, done.stdout + done.stderr
        self.spread(self.known(site))
        return done.stdout + done.stderr

    def roots(self, site, *keys, code=0):
        options = [word for root in keys for word in ("--root", root)]
        return self.says(site, "charter", "roots", "atlas", *options, code=code)

    def instances(self):
        return self.known(self.cms).charter().instances

    def list_with_old_root(self, number):
        first = next(iter(self.known(self.cms)))
        self.spread([naming(first, "atlas-x", key(f"stray {number}"), ROOTS["atlas"], number)])


@pytest.fixture
def bed(template_database, tmp_path):
    federation = Federation(template_database, tmp_path)
    yield Members(federation)
    federation.close()
