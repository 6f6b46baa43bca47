"""Tests of Rucio's metadata plugin NSYNC.

Rucio's core calls it, in a process whose configuration names it.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from nsync.rucio_bridge.status import parked
from nsync.store.parked_codes import Reason, ReasonCode
from tests.support.databases.instances import Instance
from tests.support.databases.rucio_process import ask
from tests.support.fixed_keys import charter_document

ASKED = """
import json, sys
from rucio.common.exception import InvalidMetadata, UnsupportedMetadataPlugin
from rucio.common.types import InternalScope
from rucio.core import did
from rucio.core.did_meta_plugins import METADATA_PLUGIN_MODULES
from rucio.db.sqla.session import get_session

session = get_session()()
plugin = METADATA_PLUGIN_MODULES[-1]

def ask(scope, name, plugin="NSYNC"):
    return did.get_metadata(InternalScope(scope), name, plugin=plugin, session=session)

def refused(call, *arguments, **options):
    try:
        call(InternalScope("atlas"), *arguments, session=session, **options)
    except InvalidMetadata as error:
        return str(error)

print(json.dumps({
    "open": ask("atlas", "d1"),
    "small": ask("atlas", "d1.f0", plugin="nsync"),
    "private": ask("cms.private", "mine"),
    "none": ask("atlas", "nothing"),
    "all": {key: str(value) for key, value in ask("atlas", "d1", plugin="ALL").items()},
    "set": refused(plugin.set_metadata, "d1", "nsync_home", "cms"),
    "bulk": refused(plugin.set_metadata_bulk, "d1", {"nsync_home": "cms"}),
    "delete": refused(plugin.delete_metadata, "d1", "nsync_home"),
    "list": refused(plugin.list_dids, {}),
    "core_set": refused(did.set_metadata, "d1", "nsync_home", "cms"),
    "manages": plugin.manages_key("nsync_home", session=session),
}))
"""


def asked(cms: Instance, directory: Path) -> Any:
    return ask(cms, directory, ASKED, metadata={"plugins": "nsync.rucio_bridge.plugin.NsyncDidMeta"})


@pytest.mark.long
def test_rucios_core_tells_where_a_did_comes_from_and_nothing_can_be_set(cms: Instance, tmp_path: Path) -> None:
    before = asked(cms, tmp_path)
    assert before["open"] == {}, "no charter is in effect yet"
    cms.bridge.adopt(charter_document(), cms.now_ms)
    with cms.session() as session:
        fact = next(fact for fact in cms.catalogue() if str(fact) == "atlas:d1.f0")
        parked.park(
            session, parked.Batch("some changeset"), [fact], {fact: Reason(ReasonCode.LOCAL, "it does not fit")}, 1
        )
    found = asked(cms, tmp_path)
    version = found["open"].pop("nsync_version")
    assert version.startswith("atlas ")
    assert version.split()[1].isdecimal()
    nothing = {"nsync_conflicts": 0, "nsync_conflict_rules": [], "nsync_parked": None}
    assert found["open"] == {"nsync_origin": "atlas", "nsync_home": "atlas", **nothing}
    assert found["small"]["nsync_parked"] == "it does not fit"
    assert found["private"] == found["none"] == {}
    assert found["all"]["nsync_home"] == "atlas"
    assert found["all"]["did_type"]
    assert found["all"]["name"] == "d1"
    for how in ("set", "bulk", "delete", "list"):
        assert "plugin NSYNC only shows values of the shared namespace" in found[how]
    assert "No plugin manages" in found["core_set"]
    assert found["manages"] is False


BROKEN = """
import abc, importlib, json, sys
from rucio.common.types import InternalScope
from rucio.core import did
from rucio.db.sqla.session import get_session
from sqlalchemy import text

dialect = "nsync.rucio_bridge.host"  # Rucio's own engine loads it for SQLite
loaded = sorted(name for name in sys.modules if name.startswith("nsync") and not name.startswith(dialect))
session = get_session()()

def ask():
    return did.get_metadata(InternalScope("atlas"), "d1", plugin="ALL", session=session)

sys.modules["nsync.store"] = None
answers = [ask()]
del sys.modules["nsync.store"]
if session.bind.dialect.name == "postgresql":
    session.execute(text("ALTER TABLE dev.nsync_kept RENAME TO lost"))
    answers.append(ask())
plugin = sys.modules["nsync.rucio_bridge.plugin"]
plugin.DidMetaPlugin.of_a_later_rucio = abc.abstractmethod(lambda self: None)
plugin.DidMetaPlugin.__abstractmethods__ |= {"of_a_later_rucio"}
importlib.reload(plugin).NsyncDidMeta()
still_works = session.execute(text("SELECT 1")).scalar()
print(json.dumps([loaded, all(one["name"] == "d1" and "nsync_error" in one for one in answers), still_works]))
"""


def test_with_a_broken_nsync_rucio_starts_and_its_other_plugins_answer(cms: Instance, tmp_path: Path) -> None:
    found = ask(cms, tmp_path, BROKEN, metadata={"plugins": "nsync.rucio_bridge.plugin.NsyncDidMeta"})
    assert found == [["nsync", "nsync.rucio_bridge", "nsync.rucio_bridge.plugin"], True, 1]
