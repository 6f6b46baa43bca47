"""Tests that a site's deferred constraint parks like any other, and that an error which must not
park names its changeset (R7.6)."""

from __future__ import annotations

import re

import pytest
from rucio.db.sqla.constants import OpenDataDIDState

from nsync.core.namespace.keys import Did
from nsync.rucio_access import failures
from tests.support.bridge.backlogs import states
from tests.support.bridge.curating import columns_of, set_meta, set_open_data
from tests.support.databases.instances import settle

pytestmark = pytest.mark.postgres

D, OTHER = Did("atlas", "d"), Did("atlas", "other")
DEFERRED = "DEFERRABLE INITIALLY DEFERRED"


def add_trigger(at, table, body, event="INSERT OR UPDATE"):
    at.edit(
        f"CREATE FUNCTION site_rule() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {body}; RETURN NULL; END $$",
        f"CREATE CONSTRAINT TRIGGER site_rule AFTER {event} ON {table} {DEFERRED}"
        " FOR EACH ROW EXECUTE FUNCTION site_rule()",
    )


def test_a_deferred_foreign_key_parks_its_changeset_and_a_later_suspension_passes(pair):
    atlas, cms = pair
    for did in (D, OTHER):
        atlas.publish_dataset(*did.names, files=1)
    settle(pair)
    cms.edit(
        "CREATE TABLE site_campaigns (name varchar(50) PRIMARY KEY)",
        f"ALTER TABLE dids ADD FOREIGN KEY (campaign) REFERENCES site_campaigns {DEFERRED}",
    )
    set_meta(atlas, D, {"campaign": "mc23"})
    atlas.work()
    set_open_data(atlas, OTHER, state=OpenDataDIDState.SUSPENDED)
    settle(pair)
    cms.bridge.retry_parked(cms.now_ms)
    assert states(cms) == {"d": "P", "other": "S"}
    assert "dids_campaign_fkey" in cms.parked()[D]

    cms.edit("INSERT INTO site_campaigns VALUES ('mc23')")
    cms.now_ms += 3_600_000
    cms.bridge.retry_parked(cms.now_ms)
    assert (columns_of(cms, D)["campaign"], cms.parked()) == ("mc23", {})


def test_a_deferred_trigger_sees_all_rows_of_each_changeset(pair):
    atlas, cms = pair
    has_replica = "EXISTS (SELECT FROM replicas r WHERE (r.scope, r.name) = (NEW.scope, NEW.name))"
    add_trigger(cms, "dids", f"IF NEW.did_type = 'F' AND NOT {has_replica} THEN RAISE 'no replica'; END IF", "INSERT")
    for did in (D, OTHER):
        atlas.publish_dataset(*did.names, files=70)  # too large for a net result
        atlas.work()
    settle(pair)
    assert (states(cms), cms.parked()) == ({"d": "P", "other": "P"}, {})


def test_a_refused_suspension_parks_too(pair):
    atlas, cms = pair
    atlas.publish_dataset(*D.names, files=1)
    settle(pair)
    add_trigger(cms, "dids_opendata", "IF NEW.state = 'S' THEN RAISE 'never suspend'; END IF")
    set_open_data(atlas, D, state=OpenDataDIDState.SUSPENDED)
    atlas.work()
    atlas.publish_dataset(*OTHER.names, files=1)
    settle(pair)
    assert "never suspend" in cms.parked()[D]
    assert "other" in states(cms)


@pytest.mark.parametrize("table", ["dids", "nsync_did"])
def test_a_full_disk_parks_nothing_and_names_the_changeset_in_one_line(pair, table):
    atlas, cms = pair
    cms.edit(
        "CREATE FUNCTION full_disk() RETURNS trigger LANGUAGE plpgsql AS"
        " $$ BEGIN RAISE disk_full USING MESSAGE = 'no room', HINT = 'Check free disk space.'; END $$",
        f"CREATE TRIGGER full_disk BEFORE INSERT ON {table} EXECUTE FUNCTION full_disk()",
    )
    atlas.add_did(*D.names)
    atlas.now_ms += 1000
    (applied,) = atlas.bridge.work(atlas.now_ms).applied
    cms.fetch(atlas)
    cms.now_ms = atlas.now_ms
    with pytest.raises(Exception, match="no room") as raised:
        cms.work()
    line = failures.plain_line(raised.value)
    assert re.fullmatch(f"changeset atlas {applied.first}-{applied.last}\\b.*: no room", line)
    assert cms.parked() == {}
