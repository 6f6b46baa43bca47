"""Tests that an import publishes nothing about which there is a doubt, and refuses no taking back
(R9.9)."""

from __future__ import annotations

from typing import Optional
from zlib import crc32

import pytest
from rucio.db.sqla.constants import OpenDataDIDState

from nsync.core.namespace import fields
from nsync.importing.writer.items import OpenDataValues
from tests.support.bridge.backups import suspected
from tests.support.bridge.curating import set_open_data
from tests.support.bridge.importing import ImportSite
from tests.support.bridge.taking_back import change, taking, withdraw

pytestmark = pytest.mark.postgres

EMBARGO = {"embargo_date": "2099-01-01"}


def checked(site: ImportSite, *files, state=fields.PUBLIC, document=None, name="d"):
    return site.dataset(name, *files, opendata=OpenDataValues(state, document), is_checked=True)


def give_lifetime(site: ImportSite, name: str, table: str = "dids", column: str = "expired_at") -> None:
    where = "WHERE scope = :scope AND name = :name"
    site.home.edit(f"UPDATE {table} SET {column} = '2099-01-01' {where}", scope=site.scope, name=name)


def test_only_the_doubtful_items_are_refused_and_nothing_of_them_is_written(site: ImportSite) -> None:
    assert site.write(
        checked(site, "a", "id_rsa", name="secret"),
        checked(site, "b", site.file("renamed", "home/.netrc"), name="on_storage"),
        checked(site, site.file("config", "home/.ssh/config"), name="in_a_secret_folder"),
        checked(site, site.file("g", ".private/g"), name="in_a_hidden_folder"),
        checked(site, "c", "x--.notes", document={"_nsync": {"folder": "x/"}}, name="hidden"),
        checked(site, "e", document=EMBARGO, name="embargoed"),
        checked(site, "f", document={"embargo_date": "2001-01-01"}, name="clean"),
    ) == [*["refused doubt"] * 6, "created"]
    assert site.home.names(site.scope) == {"clean", "f"}


def test_a_correction_is_refused_only_for_a_doubt_that_it_adds(site: ImportSite) -> None:
    assert site.write(checked(site, "id_rsa", state=None, document=EMBARGO)) == ["created"]
    set_open_data(site.home, site.did("d"), state=OpenDataDIDState.PUBLIC)
    give_lifetime(site, "d")
    assert site.write(checked(site, "id_rsa", "a", document={**EMBARGO, "title": "New"})) == ["changed"]
    assert site.write(checked(site, "id_rsa", "a", "id_dsa", state=None, document=EMBARGO)) == ["refused doubt"]
    assert site.write(checked(site, "id_rsa", "a", document={"access": "restricted"})) == ["refused doubt"]
    assert site.write(checked(site, "a", document=EMBARGO)) == ["changed"]


@pytest.mark.parametrize("by_curator", [False, True])
def test_a_suspended_record_takes_each_correction(site: ImportSite, by_curator: bool) -> None:
    site.write(checked(site, "a"))
    if by_curator:
        set_open_data(site.home, site.did("d"), state=OpenDataDIDState.SUSPENDED)
    else:
        assert site.write(checked(site, "a", state=fields.SUSPENDED, document=EMBARGO)) == ["changed"]
    assert site.write(checked(site, "a", "id_rsa", state=None, document=EMBARGO)) == ["changed"]
    expected = "unchanged left" if by_curator else "refused doubt"
    assert site.write(checked(site, "a", "id_rsa", document=EMBARGO)) == [expected]
    assert site.column(site.home, "dids_opendata", "state") == {"d": "S"}


def test_a_draft_in_public_data_gains_no_secret(site: ImportSite) -> None:
    site.write(checked(site, "a", state=None), site.container("c", "d"))
    assert site.write(checked(site, "a", "b", state=None, document=EMBARGO)) == ["changed"]
    assert site.write(checked(site, "a", "b", "id_rsa", state=None)) == ["refused doubt"]


@pytest.mark.parametrize("doubt", ["lifetime", "lifetime of a file", "last rule", "attached secret", "document"])
def test_what_users_have_done_to_a_draft_counts_too(site: ImportSite, doubt: str) -> None:
    at = site.home
    site.write(checked(site, "a", state=None)._replace(is_open=True))
    name = "id_rsa" if doubt == "attached secret" else "own"
    at.add_files(site.scope, [name])
    at.attach(site.scope, "d", [(site.scope, name)])
    if doubt.startswith("lifetime"):
        give_lifetime(site, "d" if doubt == "lifetime" else "a")
    elif doubt == "last rule":
        at.add_rule(site.scope, name)
        give_lifetime(site, name, "rules", "expires_at")
    elif doubt == "document":
        set_open_data(at, site.did("d"), meta=EMBARGO)
    assert site.write(checked(site, "a")) == ["refused doubt"]
    assert site.column(at, "dids_opendata", "state") == {"d": "D"}


def test_a_draft_is_published_once_its_secret_is_out_whatever_rules_end(site: ImportSite) -> None:
    site.write(checked(site, site.at_disk("a"), "id_rsa", state=None))
    site.home.add_rule(site.scope, "a")
    give_lifetime(site, "a", "rules", "expires_at")
    assert site.write(checked(site, site.at_disk("a"))) == ["changed"]
    assert site.home.children(site.scope, "d") == {"a"}


@pytest.mark.parametrize("is_checked", [True, False], ids=["by the import", "by a curator of the source"])
@pytest.mark.parametrize("was_shared", [True, False])
@pytest.mark.sample("True-by the import", "False-by a curator of the source")
def test_withdrawn_bytes_are_not_published_under_a_new_name(site: ImportSite, is_checked: bool, was_shared: bool):
    def record(name: str, *files: str, state: Optional[str] = fields.PUBLIC):
        leaked = (site.file(file, adler32="0000dead", md5="ab" * 16 if file == "again" else None) for file in files)
        return checked(site, f"{name}.clean", *leaked, name=name, state=state)._replace(is_checked=is_checked)

    site.write(record("d", "leak", "duplicate"), record("draft", "drafted", state=None))
    if was_shared:
        site.settle()
    withdraw(site.home, site.did("leak"))
    assert site.write(record("d", "leak", "duplicate")) == ["unchanged"]
    if was_shared:  # only the logs know its bytes from here on
        assert site.write(record("d", "duplicate")) == ["changed"]
    returning = [record("d", "again"), record("new", "again"), record("draft", "drafted")]
    assert site.write(*returning, record("clean")) == [*["refused doubt"] * 3, "created"]
    withdraw(site.home, site.did("leak"), undo=True)
    assert site.write(*returning) == ["changed", "created", "changed"]


def test_after_a_restore_an_import_only_takes_back(site: ImportSite) -> None:
    site.write(checked(site, "a", "b"), checked(site, "c", name="e"), checked(site, "f", name="grows"))
    adding = [checked(site, "g", name="new"), checked(site, "f", "h", name="grows")]
    with suspected(site.home):
        assert site.write(*adding) == ["refused doubt"] * 2
        assert site.write(checked(site, "a"), checked(site, "c", name="e", state=fields.SUSPENDED)) == ["changed"] * 2
    assert site.write(*adding) == ["created", "changed"]


def own_file(site: ImportSite, name: str, content: str = ""):
    """Returns a file whose bytes no other test has, since a withdrawal counts in all scopes."""
    return site.file(name, adler32=f"{crc32(f'{site.scope}:{content or name}'.encode()):08x}")


def test_a_withdrawn_file_returns_neither_to_its_record_nor_in_another(site: ImportSite) -> None:
    a, b = own_file(site, "a"), own_file(site, "b")
    site.write(checked(site, a, b))
    site.settle()
    change(site.home, site.did("d"), detach=[site.did("a")])
    withdraw(site.home, site.did("a"))
    assert site.write(checked(site, a, b), checked(site, a, name="new")) == ["refused doubt"] * 2
    assert site.home.children(site.scope, "d") == {"b"}
    elsewhere = site._replace(scope=f"{site.scope}.other")
    assert elsewhere.write(checked(elsewhere, elsewhere.file("copy", adler32=a.adler32))) == ["refused doubt"]
    assert site.write(checked(site, b)) == ["changed"]


@pytest.mark.parametrize("was_shared", [True, False])
def test_the_content_of_a_withdrawn_record_returns_only_by_the_operators_word(site: ImportSite, was_shared: bool):
    secret, harmless, staying = (own_file(site, name) for name in ("secret", "harmless", "staying"))
    old = checked(site, secret, harmless, staying)
    site.write(old, checked(site, staying, name="other"))
    if was_shared:
        site.settle()
    taking(site.home, site.did("d")).withdraw("", with_content=True)
    assert site.write(old) == ["unchanged"]
    set_open_data(site.home, site.did("d"), state=OpenDataDIDState.SUSPENDED)
    site.settle()
    assert site.write(checked(site, staying, name="third")) == ["created"]
    returning = checked(site, secret, name="same"), checked(site, own_file(site, "copy", "secret"), name="copied")
    assert site.write(*returning, checked(site, harmless, name="v2")) == ["refused doubt"] * 3

    assert site.write(checked(site, harmless, name="v2", state="DRAFT")) == ["created"]
    set_open_data(site.home, site.did("v2"), state=OpenDataDIDState.PUBLIC)
    site.settle()
    assert "refused doubt" not in site.write(checked(site, harmless, name="v2"), checked(site, harmless, name="v3"))
    assert site.write(*returning) == ["refused doubt"] * 2


def test_the_content_of_a_withdrawn_record_is_known_after_its_rows_are_removed(site: ImportSite) -> None:
    site.write(checked(site, own_file(site, "secret")))
    site.settle()
    set_open_data(site.home, site.did("d"), state=OpenDataDIDState.SUSPENDED)
    withdraw(site.home, site.did("d"))
    assert site.remove("d") == ["removed"]
    assert site.home.names(site.scope) == set()
    assert site.write(checked(site, own_file(site, "copy", "secret"), name="e")) == ["refused doubt"]


def test_a_dataset_of_a_withdrawn_container_returns_in_no_other(site: ImportSite) -> None:
    dataset = site.dataset("d", own_file(site, "a"), opendata=None, is_checked=True)
    site.write(dataset, site.container("c", "d"))
    site.settle()
    set_open_data(site.home, site.did("c"), state=OpenDataDIDState.SUSPENDED)
    withdraw(site.home, site.did("c"))
    assert site.write(dataset) == ["unchanged"]
    copy = checked(site, own_file(site, "copy", "a"), name="e")
    assert site.write(copy, site.container("c2", "d")) == ["refused doubt"] * 2


def test_the_wrong_checksum_of_a_corrected_file_may_be_right_for_another(site: ImportSite) -> None:
    site.write(checked(site, site.file("wrong", adler32="0000000b")))
    site.settle()
    site.write(checked(site, "right")._replace(replaced=frozenset([site.did("wrong")])))
    site.settle()
    assert site.write(checked(site, site.file("other", adler32="0000000b"), name="e")) == ["created"]
