"""Tests that a grantee's upload leaves at the home what it has shown to its user."""

from __future__ import annotations

from contextlib import closing
from hashlib import md5
from itertools import count
from zlib import adler32

import pytest

from nsync.common.clocks import wall_ms
from nsync.core.charter.verbs import VERB_SETS
from nsync.core.namespace.keys import Did
from nsync.core.namespace.ops import Grant, encode_grant
from nsync.rucio_bridge.capture import triggers
from tests.support.bridge.taking_back import taking, withdraw
from tests.support.databases.instances import settle
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.web.uploaded_records import SCOPE, planted, run, site

__all__ = ["site"]  # a fixture
pytestmark = [pytest.mark.postgres, pytest.mark.filterwarnings("ignore:Unverified HTTPS request")]

NUMBERS = count()


@pytest.fixture(scope="module")
def cms(postgres_server, rucio_on_postgres):
    with (
        postgres_server.database(template=rucio_on_postgres) as url,
        closing(PostgresInstance(url, "cms", ["cms"])) as made,
    ):
        made.move_disk()
        made.add_scope("cms")
        yield made


class Draft:
    """A dataset of cms with one secret file. atlas may write and publish it."""

    def __init__(self, atlas, cms, folder):
        self.atlas, self.cms, self.folder = atlas, cms, planted(folder, {"README": "harmless"})
        self.did = Did("cms", f"draft{next(NUMBERS)}")
        self.secret, self.text = Did("cms", f"{self.did.name}--patients"), f"the secret of {self.did.name}"
        data = self.text.encode()
        content = f"bytes = {len(data)}, adler32 = '{adler32(data):08x}', md5 = '{md5(data).hexdigest()}'"
        cms.add_files("cms", [self.secret.name])
        for table in ("dids", "replicas"):
            cms.edit(f"UPDATE {table} SET {content} WHERE name = '{self.secret.name}'")
        cms.add_did(*self.did.names)
        cms.attach(*self.did.names, [self.secret.names])
        self.grant(*VERB_SETS["write"], *VERB_SETS["publish"])

    def grant(self, *verbs):
        grant = Grant("atlas", "cms", self.did.name, tuple(sorted(verbs)), None)
        self.cms.bridge.publish_ops([encode_grant(grant)], self.cms.now_ms)
        self.settle()

    def settle(self):
        self.atlas.now_ms = self.cms.now_ms = wall_ms()
        settle([self.atlas, self.cms])

    def upload(self, option):
        document = planted(self.folder.parent, {"record.json": '{"title": "Muons"}'}) / "record.json"
        done = run(option, "--document", document, "--replace", "--yes", self.did, self.folder)
        self.settle()
        return done

    def at_home(self):
        """Returns the true names of its files, and whether it is PUBLIC."""
        is_public = self.cms.query(f"SELECT 1 FROM dids_opendata WHERE name = '{self.did.name}' AND state = 'P'")
        return {name.partition("--")[2] for name in self.cms.children(*self.did.names)}, bool(is_public)


@pytest.fixture
def draft(site, cms, tmp_path):
    with site.atlas.engine.begin() as connection:
        triggers.share(connection, {SCOPE, "cms"})  # as the node of a grantee does
    return Draft(site.atlas, cms, tmp_path / "data")


def test_a_file_of_the_home_leaves_only_with_the_grant_remove(draft):
    for option in ("--record", "--publish"):
        assert "nsync grant add atlas cms remove" in str(draft.upload(option).exception)
    assert draft.at_home() == ({"patients"}, False)
    draft.grant("remove")
    assert draft.upload("--publish").exit_code == 0
    assert draft.at_home() == ({"README"}, True)


@pytest.mark.parametrize("is_granted_later", [False, True])
def test_a_file_that_is_detached_only_at_the_grantee_is_not_published(draft, is_granted_later):
    draft.atlas.detach(*draft.did.names, [draft.secret.names])
    draft.settle()
    if is_granted_later:
        draft.grant("remove")
    assert str(draft.secret) in str(draft.upload("--publish").exception)
    assert draft.at_home() == ({"patients"}, False)
    draft.cms.detach(*draft.did.names, [draft.secret.names])
    draft.settle()
    assert draft.upload("--publish").exit_code == 0
    assert draft.at_home() == ({"README"}, True)


@pytest.mark.long
def test_a_grantee_removes_its_own_file_without_that_grant(draft):
    planted(draft.folder, {"patients": draft.text, "typo": "x"})
    assert draft.upload("--record").exit_code == 0
    assert draft.at_home() == ({"README", "patients", "typo"}, False)
    (draft.folder / "typo").unlink()
    assert draft.upload("--publish").exit_code == 0
    assert draft.at_home() == ({"README", "patients"}, True)


@pytest.mark.parametrize("same", ["name", "bytes"])
def test_a_grantee_brings_back_nothing_of_a_withdrawn_file(draft, same):
    draft.cms.detach(*draft.did.names, [draft.secret.names])
    withdraw(draft.cms, draft.secret)
    draft.settle()
    draft.atlas.edit("DELETE FROM contents_history")  # as at a member that has joined later
    planted(draft.folder, {"patients": "other"} if same == "name" else {"renamed": draft.text})
    assert "withdrawn" in str(draft.upload("--record").exception)
    assert draft.at_home() == (set(), False)


def test_a_grantee_brings_back_no_content_of_a_withdrawn_record(draft):
    taking(draft.cms, draft.did).withdraw("", with_content=True)
    draft.settle()
    planted(draft.folder, {"renamed": draft.text})
    refused = run("--record", "--yes", f"{draft.did}-v2", draft.folder)
    assert f"which was withdrawn with {draft.did}" in str(refused.exception)


def test_the_document_of_the_homes_draft_is_not_replaced_by_none(draft):
    planted(draft.folder, {"patients": draft.text})
    for _ in range(2):  # the second time, the grantee has a draft too
        assert "--document" in str(run("--publish", "--yes", draft.did, draft.folder).exception)
        done = run("--record", "--yes", draft.did, draft.folder)
        assert done.exception is None
        assert "cms has made" in done.output
    draft.settle()
    assert draft.at_home() == ({"README", "patients"}, False)


def test_a_draft_whose_file_another_instance_has_replaced_needs_its_folder(draft):
    planted(draft.folder, {"patients": draft.text})
    assert draft.upload("--record").exit_code == 0
    corrected = Did("cms", f"10-0f.{draft.secret.name}")
    draft.cms.add_files("cms", [corrected.name])
    draft.cms.attach(*draft.did.names, [corrected.names])
    draft.cms.detach(*draft.did.names, [draft.secret.names])
    draft.settle()
    assert "has changed since" in str(run("--publish", "--yes", draft.did).exception)
