"""Tests that the DIDs of an organisation's further instance, such as an heir, count as written by
nsync. Their account is named after the instance, and not after the organisation."""

from __future__ import annotations

import pytest

from nsync.core.charter.documents import key_entry
from nsync.core.charter.known_documents import KnownDocuments
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.signing import SigningKey, verify
from tests.support import fixed_keys
from tests.support.bridge.drift import repair_all
from tests.support.databases.instances import EXPRESSION, Instance, settle
from tests.support.fixed_keys import CHARTER, KEYS

KEYS_OF_ATLAS = {"atlas": KEYS["atlas"], "atlas-t2": SigningKey(bytes([77]) * 32)}


@pytest.fixture
def cms(template_database, tmp_path):
    """Provides cms, which has received the dataset d1 from atlas-t2."""
    entries = [
        {"name": name, "url": f"https://{name}.example.org", "keys": [key_entry(CHARTER.federation, name, key)]}
        for name, key in KEYS_OF_ATLAS.items()
    ]
    first = KnownDocuments.read(fixed_keys.charter_document(), verify)
    charter = fixed_keys.known([fixed_keys.manifest(CHARTER.federation, "atlas", 2, entries)], first).charter()
    sender, receiver = (Instance(template_database, tmp_path, name) for name in ("atlas", "cms"))
    for at, name, key in ((sender, "atlas-t2", KEYS_OF_ATLAS["atlas-t2"]), (receiver, "cms", KEYS["cms"])):
        at.bridge = Bridge(at.engine, charter, charter.by_name(name), key.sign, verify, EXPRESSION)
    sender.add_scope("atlas")
    sender.publish_dataset("atlas", "d1")
    settle([sender, receiver])
    assert receiver.query("SELECT DISTINCT account FROM dids WHERE scope = 'atlas'") == [("nsync-atlas-t2",)]
    yield receiver
    sender.close()
    receiver.close()


def test_an_edited_checksum_is_repaired(cms):
    cms.edit("UPDATE dids SET adler32 = 'deadbeef' WHERE name = 'd1.f0'")
    repair_all(cms)
    assert cms.query("SELECT name FROM dids WHERE adler32 = 'deadbeef'") == []
