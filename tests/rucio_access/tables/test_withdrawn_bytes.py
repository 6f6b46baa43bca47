"""Tests the one lookup of withdrawn bytes (R9.9)."""

from __future__ import annotations

from nsync.core.namespace.keys import Did
from nsync.rucio_access.tables import withdrawn_bytes
from nsync.store.catalogue import withdrawals
from nsync.store.catalogue.index import OTHER_END
from tests.support.bridge.storage import restart
from tests.support.bridge.taking_back import publish, withdraw
from tests.support.databases.instances import settle

SIZE = 10
FILES = {"named": 1, "other": 2, "inner": 3, "unsent": 4, "staying": 5}
"""The Adler-32 of each file."""


def content(name):
    return SIZE, FILES[name].to_bytes(4, "big"), b"an MD5 that no row has"


def found(at, *contents, home="atlas"):
    with at.bridge.database.reading() as tx:
        files = withdrawn_bytes.like(tx.session, tx.catalogue, tx.charter.organisation(home), contents)
    return {file.did.name: file.within and file.within.name for file in files}


def candidates(at, name):
    """Returns the withdrawals that a lookup of this file decodes."""
    with at.bridge.database.reading() as tx:
        return {did.name for did in withdrawals.with_bytes_like(tx.catalogue, [content(name)])}


def as_after_an_upgrade(at):
    with at.bridge.database.reading() as tx:
        node = tx.catalogue.statements.hashes.node(b"withdrawn bytes", OTHER_END)
    at.edit(f"DELETE FROM nsync_about WHERE node = {node}", "DELETE FROM nsync_kept WHERE name = 'repairs done'")


def test_the_answer_follows_each_withdrawal_and_undo_at_once_and_reads_only_those_that_fit(either_pair):
    atlas, cms = either_pair
    atlas.add_scope("atlas.open")
    dids = {name: Did("atlas.open" if name == "inner" else "atlas", name) for name in FILES}
    record = Did("atlas.open", "record")
    for name in ("named", "other", "inner", "staying"):
        atlas.add_files(dids[name].scope, [name], SIZE, f"{FILES[name]:x}")
    publish(atlas, record, [dids["inner"], dids["staying"]])
    settle(either_pair)
    atlas.add_files("atlas", ["unsent"], SIZE, f"{FILES['unsent']:x}")
    for did in (dids["unsent"], dids["named"], dids["other"], record):
        withdraw(atlas, did)

    withdrawn = {"named": None, "other": None, "unsent": None, "inner": "record"}
    assert found(atlas, *map(content, FILES)) == found(atlas, (SIZE, None, None)) == withdrawn
    assert found(atlas, content("named"), (SIZE + 1, None, None)) == {"named": None}
    assert found(atlas, content("named"), home="cms") == {}
    settle(either_pair)
    assert "named" not in cms.names("atlas"), "only the logs know it there"
    for at in either_pair:
        assert candidates(at, "named") == {"named", "record"}
        as_after_an_upgrade(at)
        assert (found(at, content("named")), "other" in candidates(at, "named")) == ({"named": None}, True)
    restart(cms)
    assert (found(cms, content("named")), candidates(cms, "named")) == ({"named": None}, {"named", "record"})

    for did in (dids["named"], record):
        withdraw(atlas, did, undo=True)
    assert found(atlas, (SIZE, None, None)) == {"other": None, "unsent": None}
