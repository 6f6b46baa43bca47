"""Tests the migration that replaces the documents and JSON values of imports by their hashes."""

from hashlib import sha256

import pytest
from alembic import command
from sqlalchemy import create_engine, text

from nsync.core.namespace import codec
from nsync.store import migrations
from tests.support.stores.database import differences_to_schema, run_printed_upgrade

HASHED = {
    "opendata_meta": '{"title":"\u00e4\U0001f600"}',
    **{f"json.{length}": '"' + "x" * (length - 2) + '"' for length in (2, 31, 32, 255, 256, 65_535, 65_536)},
    "json." + "k" * 300: "1",
}
STAYING = {
    "made": True,
    "closed": False,
    "guid": b"json.opendata_me",
    "campaign": "json.",
    "version": "opendata_meta",
    "at:1": ("a/json.gz" * 40, "AVAILABLE"),
    **{f"n{number}": number for power in (0, 7, 8, 16, 32, 62) for number in (1 << power, -(1 << power))},
}
"""Each form of msgpack that a part can have, and values that look like the keys."""


@pytest.mark.postgres
@pytest.mark.parametrize("upgrade", [migrations.upgrade, run_printed_upgrade])
def test_only_documents_and_json_values_become_hashes(postgres_server, upgrade):
    both = [*STAYING.items(), *HASHED.items()]
    parts = [[], *([pair] for pair in both), both, both[::-1], sorted(both, key=lambda pair: pair[0][::-1])]
    rows = [{"item": item, "stated": codec.pack(pairs)} for item, pairs in enumerate(parts)]
    with postgres_server.database() as url:
        engine = create_engine(url)
        with engine.begin() as connection:
            command.upgrade(migrations._config(connection), "0018")
            insert = "INSERT INTO nsync_imported_part VALUES ('s', 'n', :item, true, true, now(), :stated)"
            connection.execute(text(insert), rows)
        upgrade(engine)
        with engine.connect() as connection:
            stored = connection.scalars(text("SELECT stated FROM nsync_imported_part ORDER BY item")).all()
            assert connection.scalars(text("SELECT proname FROM pg_proc WHERE proname ~ '^nsync'")).all() == []
        assert differences_to_schema(engine) == []
        engine.dispose()
    assert stored == [
        codec.pack([(key, sha256(value.encode()).digest() if key in HASHED else value) for key, value in pairs])
        for pairs in parts
    ]
