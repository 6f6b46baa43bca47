"""Tests that an import decides by hashes, and keeps no document or JSON value (R5.10)."""

from __future__ import annotations

import pytest

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attribute
from nsync.importing.writer.items import ImportedDid, ImportedValues, OpenDataValues
from nsync.rucio_bridge.withdrawal import redacted_rows
from nsync.store.redaction import fingerprints
from tests.support.bridge.curating import keys_of, record_of, set_meta, set_open_data
from tests.support.bridge.importing import ImportSite

pytestmark = pytest.mark.postgres

ADDRESS = "zq7person"


def described(site: ImportSite, contact: str, **document: object) -> ImportedDid:
    values = {"contact": contact}
    opendata = OpenDataValues(fields.PUBLIC, {**values, **document})
    return site.dataset("d", site.file("f", metadata=values), metadata=values, opendata=opendata)


def contacts(site: ImportSite) -> list[str]:
    of_keys = [keys_of(site.home, site.did(name))["contact"] for name in ("d", "f")]
    return [record_of(site.home, site.did("d"))["meta"]["contact"], *of_keys]


def parts(site: ImportSite) -> bytes:
    return b"".join(site.column(site.home, "nsync_imported_part", "stated").values())


def test_an_import_keeps_no_value_and_spares_a_local_one_until_the_source_agrees(site: ImportSite) -> None:
    site.write(described(site, ADDRESS))
    assert ADDRESS.encode() not in parts(site)
    set_open_data(site.home, site.did("d"), meta={"contact": "gone"})
    set_meta(site.home, site.did("d"), {"contact": "gone"})
    site.write(described(site, "desk"))
    assert contacts(site) == ["gone", "gone", "desk"]
    site.write(described(site, "gone"))
    assert site.write(described(site, "office")) == ["changed"]
    assert contacts(site) == ["office"] * 3
    assert b"office" not in parts(site)


def test_a_value_that_only_another_item_asks_for_comes_with_its_import_and_never_as_a_hash(site: ImportSite) -> None:
    first, second = (site.dataset(name, site.file("f", metadata={"contact": name})) for name in ("a", "b"))
    site.write(first)
    site.write(second)
    site.write(site.dataset("b", "f"))
    assert keys_of(site.home, site.did("f")) == {}
    site.write(first)
    assert keys_of(site.home, site.did("f")) == {"contact": "a"}


@pytest.mark.parametrize("keeps_references", [True, False])
def test_a_correction_names_no_new_file_and_does_not_take_over_an_edited_list(
    site: ImportSite, keeps_references: bool
) -> None:
    def corrected() -> object:
        opendata = OpenDataValues(None, {"contact": "desk", "files": [one, two, {"uri": "new"}]})
        site.importer().correct([ImportedValues(did, did, {}, opendata, keeps_references=keeps_references)])
        return record_of(site.home, did)["meta"]

    did, one, two = site.did("d"), {"uri": "one"}, {"uri": "two"}
    site.write(described(site, ADDRESS, files=[one, two]))
    assert corrected() == {"contact": "desk", "files": [one, two]}
    set_open_data(site.home, did, meta=(edited := {"contact": "desk", "files": [one]}))
    assert corrected() == edited
    site.write(described(site, "office", files=[one, two]))
    assert record_of(site.home, did)["meta"] == edited


def test_a_redaction_learns_which_old_values_a_source_last_had(site: ImportSite) -> None:
    site.write(described(site, ADDRESS))
    old = fingerprints.of_fields(site.did("f"), {"json.contact": f'"{ADDRESS}"'})
    with site.home.bridge.database.reading() as tx:
        named = list(redacted_rows.imported(tx, [site.did("d"), site.did("f")], set(old)))
    assert named == [Attribute(site.did("f"), "json.contact")]
