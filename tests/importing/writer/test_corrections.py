"""Tests that a correction withdraws the old file, and that nothing else of an import does."""

from __future__ import annotations

from pathlib import Path

import pytest
from rucio.db.sqla.constants import DIDType
from sqlalchemy import select

from nsync.core.namespace.keys import Did
from nsync.importing.writer.items import ImportedDid, ImportedFile
from nsync.rucio_bridge.capture import outbox
from nsync.rucio_bridge.capture.captured_tables import CORRECTED
from nsync.rucio_bridge.outgoing import new_files
from nsync.store import schema, withdrawn
from nsync.store.catalogue import withdrawals
from tests.support.bridge.foreign_links import make_public
from tests.support.bridge.importing import ImportSite
from tests.support.bridge.kept_copies import found, kept, mirror
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import settle
from tests.support.databases.prepared import Prepared

pytestmark = pytest.mark.postgres


def corrected(site: ImportSite, old: str, *files: str | ImportedFile, name: str = "d") -> ImportedDid:
    return site.dataset(name, *files, replaced=frozenset([site.did(old)]))


def reasons(site: ImportSite) -> dict[str, str]:
    """Returns what the peer knows to be withdrawn in the scope, once it has heard all."""
    settle([site.home, site.peer])
    with site.peer.bridge.database.reading() as tx:
        stated = withdrawals.in_effect(tx.catalogue)
    named = {did.name: withdrawal.reason for did, withdrawal in stated.items() if did.scope == site.scope}
    assert named.keys() == site.column(site.home, "nsync_withdrawn", "since_ms").keys()
    return named


def test_a_holder_learns_in_one_changeset_that_a_corrected_file_is_withdrawn_and_a_dropped_one_is_not(
    prepared_postgresql: Prepared, tmp_path: Path
) -> None:
    with prepared_postgresql.copied(tmp_path) as (atlas, cms, _):  # of its own, since the peer gets a rule
        correct_beside_a_holder(ImportSite(atlas, cms, "atlas.imported"))


def correct_beside_a_holder(site: ImportSite) -> None:
    old, new, dropped, stays = map(site.at_disk, ("old", "new", "dropped", "stays"))
    site.write(site.dataset("d", old, dropped, stays))
    site.settle()
    mirror(site.peer, site.did("d"), locked=False)
    site.importer(dry_run=True).write([corrected(site, "old", new, stays)])
    assert reasons(site) == {}

    site.write(corrected(site, "old", new, stays))
    site.home.now_ms += 1000
    assert len(site.home.bridge.work(site.home.now_ms).applied) == 1
    assert reasons(site) == {"old": f"replaced by a corrected file in {site.did('d')}"}
    assert {did: file.withdrawn for did, file in kept(site.peer).items()} == {
        str(site.did("old")): True,
        str(site.did("dropped")): False,
    }
    said = found(site.peer, [site.home, site.peer])
    assert "replaced by a corrected file" in said["withdrawn-copy"]
    assert "kept-row" not in said


@pytest.mark.parametrize("is_published_between", [True, False])
def test_a_correction_back_to_the_first_file_ends_its_withdrawal(site: ImportSite, is_published_between: bool) -> None:
    site.write(site.dataset("d", "first"))
    site.settle()
    site.write(corrected(site, "first", "second"))
    if is_published_between:
        assert list(reasons(site)) == ["first"]
    site.write(corrected(site, "second", "first"))
    assert list(reasons(site)) == (["second"] if is_published_between else [])
    site.settle()
    assert site.peer.children(site.scope, "d") == {"first"}
    assert site.shared_rows(site.peer) == site.shared_rows(site.home)


def test_a_correction_neither_rewords_nor_ends_a_withdrawal_of_the_operator(site: ImportSite) -> None:
    site.write(site.dataset("d", "first"))
    site.settle()
    withdraw(site.home, Did(site.scope, "first"), reason="secret")
    site.write(corrected(site, "first", "second"))
    site.write(corrected(site, "second", "first"))
    assert reasons(site) == {"first": "secret"}
    assert "first" not in site.peer.names(site.scope)
    withdraw(site.home, Did(site.scope, "first"), undo=True)
    site.settle()


def test_a_file_of_two_large_records_is_withdrawn_when_both_are_corrected(site: ImportSite) -> None:
    old, new = ([f"{age}{number}" for number in range(new_files.FILES_MIN + 1)] for age in ("old", "new"))
    site.write(site.dataset("d", *old), site.dataset("e", *old))
    site.settle()
    site.write(corrected(site, "old0", "new0", *old[1:]))
    assert reasons(site) == {}
    assert site.peer.children(site.scope, "e") == set(old)
    site.write(*(site.dataset(name, *new, replaced=frozenset(map(site.did, old))) for name in "de"))
    assert reasons(site).keys() == set(old)
    assert site.peer.names(site.scope) == {"d", "e", *new}


def test_a_file_stays_while_a_shared_dataset_without_a_state_has_it(site: ImportSite) -> None:
    site.write(site.dataset("d", "old", "other"), site.dataset("e", "old"))
    site.home.add_did(site.scope, "c", DIDType.CONTAINER)
    site.home.attach(site.scope, "c", [(site.scope, "e")])
    make_public(site.home, site.did("c"))
    site.home.edit("DELETE FROM dids_opendata WHERE scope = :scope AND name = 'e'", scope=site.scope)
    site.settle()
    site.write(site.dataset("d", "new", replaced=frozenset(map(site.did, ("old", "other")))))
    assert (list(reasons(site)), site.peer.children(site.scope, "e")) == (["other"], {"old"})


def test_a_withdrawal_of_the_operator_outlasts_a_correction_that_is_not_yet_stated(site: ImportSite) -> None:
    site.write(site.dataset("d", "first"))
    site.settle()
    site.write(corrected(site, "first", "second"))
    with site.home.bridge.database.writing_rucio() as tx:
        waiting = tx.connection.execute(select(schema.outbox).where(schema.outbox.c.kind == CORRECTED)).one()
    withdraw(site.home, Did(site.scope, "first"), reason="secret")
    with site.home.bridge.database.writing_rucio() as tx:  # as if the import had committed after that drain
        outbox.put_in_outbox(tx.connection, [(CORRECTED, waiting.a, waiting.b, waiting.c, waiting.d)])
    site.write(corrected(site, "second", "first"))
    assert reasons(site)["first"] == "secret"
    withdraw(site.home, Did(site.scope, "first"), undo=True)
    site.settle()


def test_a_correction_spares_an_unsent_record_and_ends_no_unstated_withdrawal(site: ImportSite) -> None:
    site.write(site.dataset("d", "old", "secret"))
    site.settle()
    with site.home.bridge.database.writing() as tx:  # as releases did that had no such statement
        withdrawn.add(tx.connection, site.did("secret"), site.home.now_ms)
    site.write(site.dataset("e", "old"))
    site.write(corrected(site, "old", "new"))
    site.write(corrected(site, "new", "secret"))
    assert site.column(site.home, "nsync_withdrawn", "since_ms").keys() == {"secret"}
    withdraw(site.home, site.did("secret"), undo=True)
    site.settle()
