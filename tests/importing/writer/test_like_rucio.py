"""Compares the rows of an import with those that Rucio's own functions write for the same data."""

from __future__ import annotations

import json
from collections import Counter
from datetime import datetime
from typing import Any

import pytest
from rucio.common.types import InternalScope
from rucio.core import did as core_did
from rucio.core import replica
from rucio.core import rse as core_rse
from rucio.core.rse import list_rse_attributes
from rucio.db.sqla.constants import DIDType, OpenDataDIDState
from sqlalchemy import text

from nsync.core.namespace import fields
from nsync.errors import ConfigError
from nsync.importing.records import locations
from nsync.importing.writer import writing
from nsync.importing.writer.items import ImportedFile, ImportedRse, OpenDataValues
from nsync.records import addresses
from nsync.rucio_access.tables.rse_rows import SHARED_ATTRIBUTES
from tests.support.bridge.curating import key, set_open_data
from tests.support.bridge.importing import HTTPS, ImportSite
from tests.support.bridge.storage import changing, set_attribute
from tests.support.bridge.subscriptions import subscribe
from tests.support.databases.instances import ROOT
from tests.support.scenarios import daemons

pytestmark = pytest.mark.postgres

TABLES = (
    *("scopes", "dids", "contents", "contents_history", "replicas", "did_meta", "updated_dids"),
    *("dids_opendata", "dids_opendata_meta", "dids_opendata_doi"),
)
DOCUMENT = {"title": "Muons", "years": [2011, 2012]}


def rows_of(site: ImportSite) -> Counter[str]:
    """Returns the rows of a scope without its name, and of each time only whether there is one."""
    found: Counter[str] = Counter()
    with site.home.engine.connect() as connection:
        for table in TABLES:
            rows = connection.execute(text(f"SELECT * FROM {table} WHERE scope = :scope"), {"scope": site.scope})
            found.update({_plain(site, {"table": table, **row}) for row in rows.mappings()})
    messages = site.home.query("SELECT event_type, services, payload FROM messages")
    found.update(
        _plain(site, {"event": event, "to": to, **json.loads(payload, parse_float=lambda sum_: int(float(sum_)))})
        for event, to, payload in messages
        if f'"{site.scope}"' in payload
    )
    return found


def _plain(site: ImportSite, row: Any) -> str:
    values = {name: isinstance(one, datetime) or one for name, one in row.items() if name != "id" and one is not None}
    return json.dumps(values, sort_keys=True, default=str).replace(site.scope, "SCOPE")


def assert_equal(site: ImportSite, stock: ImportSite) -> None:
    daemons.judge_evaluator(site.home)  # a new collection is imported as the judge would leave it
    ours, theirs = rows_of(site), rows_of(stock)
    assert ours == theirs, "\n".join(("only imported:", *(ours - theirs), "only Rucio's:", *(theirs - ours)))


def counted(site: ImportSite) -> Counter[str]:
    ((files, size),) = site.home.query(
        "SELECT coalesce(sum(files), 0), coalesce(sum(bytes), 0) FROM updated_rse_counters"
    )
    return Counter(files=int(files), bytes=int(size))


def register(site: ImportSite, *files: ImportedFile) -> None:
    """Adds files to the dataset `d` with Rucio's functions."""
    rows = [
        {**key(site.did(one.name)), "bytes": one.bytes, "adler32": one.adler32, "md5": one.md5, "lock_cnt": 1}
        | {"meta": dict(one.metadata)}
        for one in files
    ]
    with site.home.session() as session:
        replica.add_replicas(core_rse.get_rse_id("DISK", session=session), rows, ROOT, session=session)
    site.home.attach(site.scope, "d", [one[:2] for one in files])


def test_the_rows_are_those_of_rucios_own_functions(site: ImportSite) -> None:
    stock, at = site._replace(scope=f"{site.scope}x"), site.home

    def files(of: ImportSite) -> list[ImportedFile]:
        rich = {"md5": "ab" * 16, "metadata": {"events": 7, "guid": "12" * 16, "datatype": "AOD", "kind": [1]}}
        return [of.at_disk("f1", **rich), of.at_disk("f2", bytes=5), of.at_disk("f3")]

    def imported(*chosen: int) -> Counter[str]:
        before, values = counted(site), OpenDataValues(fields.PUBLIC, DOCUMENT, f"10.5072/{site.scope}")
        dataset = site.dataset(
            "d", *(files(site)[n] for n in chosen), opendata=values, metadata={"project": "p", "a": 1}
        )
        assert " " not in "".join(site.write(dataset, site.container("c", "d")._replace(is_open=True, opendata=None)))
        return counted(site) - before

    before = counted(site)
    at.add_scope(stock.scope)
    with at.session() as session:
        core_did.add_did(
            InternalScope(stock.scope), "d", DIDType.DATASET, ROOT, meta={"project": "p", "a": 1}, session=session
        )
    register(stock, *files(stock)[:2])
    at.set_open(stock.scope, "d", False)
    at.add_open_data(stock.scope, "d")
    set_open_data(at, stock.did("d"), meta=DOCUMENT, doi=f"10.5072/{stock.scope}", state=OpenDataDIDState.PUBLIC)
    at.add_did(stock.scope, "c", DIDType.CONTAINER)
    at.attach(stock.scope, "c", [(stock.scope, "d")])
    assert counted(site) - before == imported(0, 1) == {"files": 2, "bytes": 15}
    assert_equal(site, stock)

    before = counted(site)
    at.set_open(stock.scope, "d", True)
    register(stock, files(stock)[2])
    at.detach(stock.scope, "d", [(stock.scope, "f2")])
    at.delete_replicas(stock.scope, ["f2"])
    at.set_open(stock.scope, "d", False)
    assert counted(site) - before == imported(0, 2) == {"bytes": 5}
    assert_equal(site, stock)


def test_an_rse_of_a_source_can_only_be_read_and_follows_its_source(site: ImportSite) -> None:
    for prefix in ("/old/", "/new/"):
        site.importer("1").storage([ImportedRse("FAR", (HTTPS._replace(prefix=prefix),), (("istape", "True"),))])
        site.write(site.dataset("d", site.file("f", "a/f", "FAR")), source="1")
        site.settle()
        protocols = (
            "SELECT prefix FROM rse_protocols p JOIN rses r ON r.id = p.rse_id WHERE rse IN ('FAR', 'ATLAS_FAR')"
        )
        assert site.peer.query(protocols) == site.home.query(protocols) == [(prefix,)]
    flags = "deterministic, availability_read, availability_write, availability_delete"
    assert site.home.query(f"SELECT {flags} FROM rses WHERE rse = 'FAR'") == [(False, True, False, False)]
    for name, why in (("FAR", "no import of portal"), ("DISK", "no import of portal"), ("no name", "schema")):
        with pytest.raises(ConfigError, match=why):
            site.importer().storage([ImportedRse(name, (HTTPS,))])


def test_an_import_makes_no_rse_that_breaks_a_subscription_and_warns_of_a_later_one(site: ImportSite) -> None:
    rses = [ImportedRse("WARNED", (HTTPS._replace(prefix="/warned/"),))]
    try:
        with site.home.session() as session:
            subscribe(session, {"copies": "*", "rse_expression": "*"})
        for importer in (site.importer(dry_run=True), site.importer()):
            with pytest.raises(ConfigError, match="run: rucio subscription update custodial"):
                importer.storage(rses)
        assert ("WARNED",) not in site.home.query("SELECT rse FROM rses")
        site.home.edit("DELETE FROM subscriptions")
        with site.home.session() as session:
            subscribe(session, {"copies": "*", "rse_expression": "(*)\\nsync_foreign"}, name="corrected")
        importer.storage(rses)

        with site.home.session() as session:
            subscribe(session, {"copies": "*", "rse_expression": "*"})
        importer.storage(rses)
        (warning,) = importer.rse_warnings(["WARNED", "DISK"])
        assert "subscription custodial of root selects the read-only WARNED, so" in warning
        assert "run: rucio subscription update custodial" in warning
    finally:
        site.home.edit("DELETE FROM subscriptions")


def test_rucios_options_for_open_data_and_subscriptions_hold(site: ImportSite, monkeypatch: pytest.MonkeyPatch) -> None:
    site.write(site.dataset("d", site.at_disk("f"), opendata=OpenDataValues(None), is_open=True))
    site.home.edit("UPDATE dids SET is_new = NULL WHERE scope = :scope", scope=site.scope)
    for module in (writing.__name__, "rucio.core.opendata"):
        monkeypatch.setattr(f"{module}.config_get_bool", lambda _, option, *__, **___: option != "rule_asynchronous")
    options = {"rule_rse_expression": "DISK"}
    monkeypatch.setattr(
        "rucio.core.opendata.config_get", lambda _, name, default=None, **__: options.get(name, default)
    )
    assert site.write(site.dataset("d", site.at_disk("f"))) == ["changed"]
    assert site.column(site.home, "rules", "rse_expression") == {"d": "DISK"}
    assert site.column(site.home, "dids", "is_new")["d"]
    options["rse_expression"] = options.pop("rule_rse_expression")  # then Rucio misses the rule that it has made
    for state in ("SUSPENDED", "PUBLIC"):
        assert site.write(site.dataset("d", site.at_disk("f"), opendata=OpenDataValues(state))) == ["changed"]
    assert site.column(site.home, "dids_opendata", "state") == {"d": "P"}
    options["rule_rse_expression"] = "NOWHERE"
    assert site.write(site.dataset("e")) == ["created rule"]


def test_the_attributes_of_an_rse_follow_the_source_unless_they_were_set_by_hand(site: ImportSite) -> None:
    def imported(**stated: str) -> dict[str, object]:
        site.importer().storage([web._replace(attributes=(*web.attributes, *stated.items()))])
        with changing(site.home, "WEB") as its:
            found = list_rse_attributes(**its)
        return {key: found[key] for key in SHARED_ATTRIBUTES if key in found}

    web = locations.rse_at([addresses.parse("https://web.example.org/data/")], "WEB")
    assert imported(istape="True") == {"OpenData": True, "verify_checksum": False, "istape": True}
    for name, value in {"verify_checksum": True, "use_ipv4": True, "OpenData": None}.items():
        set_attribute(site.home, name, value, "WEB")
    by_hand = {"verify_checksum": True, "use_ipv4": True}
    for algorithm in ("md5", "adler32"):
        assert imported(supported_checksums=algorithm) == {**by_hand, "supported_checksums": algorithm}
