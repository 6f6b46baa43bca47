"""Tests that the database of each release can be upgraded, and goes on.

tests/stored_data/releases has a database of cms from each release, with data of every kind. The
first run of a new release fails, and says where it has put its own: copy the file there and commit
it.

Where several commits have one version, the files of the released one have its hash in their name.
"""

from __future__ import annotations

import gzip
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from sqlalchemy import Engine

import nsync
from nsync.core.namespace.keys import Attribute, Did
from nsync.core.namespace.ops import Assert
from nsync.rucio_bridge.capture import triggers
from nsync.rucio_bridge.completeness import losses
from nsync.store import documents, migrations
from nsync.testbed.programs import postgresql
from tests.support.bridge.curating import set_meta, settle_and_compare
from tests.support.bridge.redacting import with_order
from tests.support.bridge.restoring import adopt
from tests.support.bridge.taking_back import withdraw
from tests.support.databases import rucio_postgres
from tests.support.databases.filled import GROWN
from tests.support.databases.instances import Instance, common_rows, engine_of, everything, settle
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.fixed_keys import charter_document
from tests.support.plugins.repetitions import sampled
from tests.support.programs.postgres import Server
from tests.support.released import FIRST_AND_LAST, RELEASES
from tests.support.scenarios import bulk_histories as bulk
from tests.support.stores.database import differences_to_schema

STORED = Path(__file__).with_name("releases")
DATABASES = sorted(STORED.iterdir())
"""Two for each release, the oldest first."""
SAMPLE = [path for path in DATABASES if path.name.startswith(("0.2.0-8686c51.", f"{RELEASES[FIRST_AND_LAST[-1]]}."))]
"""Those of the first and of the last release. The newest files may be of a release to come."""
SUFFIXES = {"sqlite": ".db.gz", "postgresql": ".sql.gz"}
CORRECTED = Did("cms", "corrected")
CONTACT = Attribute(CORRECTED, "json.contact")


def dumped(instance: Instance) -> bytes:
    """Returns the database of `instance`: the file of SQLite, or the SQL that makes it anew."""
    if instance.engine.name == "sqlite":
        instance.checkpoint()
        return instance.path.read_bytes()
    url = instance.engine.url.set(drivername="postgresql").render_as_string(hide_password=False)
    command = [postgresql.find_binaries() / "pg_dump", "--inserts", "--no-owner", "--dbname", url]
    sql = subprocess.run(command, check=True, capture_output=True).stdout
    return b"".join(line for line in sql.splitlines(keepends=True) if not line.startswith(b"\\"))  # psql's commands


def add_bulk_forms(cms: Instance) -> None:
    """Adds packed files, changes of them in runs, and the results of comparisons."""
    cms.publish_dataset("cms", "bulk", 40)
    cms.work()
    for value in ("RAW", "AOD"):
        bulk.set_column(cms, "datatype", value, "cms", [f"bulk.f{number}" for number in range(20)])
        cms.work()
    settle_and_compare([cms])
    assert bulk.packed(cms) >= 40
    assert bulk.ops_in_runs(cms) > 0


def erase_public_dataset(cms: Instance) -> None:
    cms.publish_dataset("cms", "erased", 1)
    settle_and_compare([cms])
    cms.delete_did("cms", "erased")
    settle_and_compare([cms])


def withdraw_public_dataset(cms: Instance) -> None:
    cms.publish_dataset("cms", "withdrawn", 1)
    settle_and_compare([cms])
    withdraw(cms, Did("cms", "withdrawn"), reason="embargo")
    settle_and_compare([cms])


def redact_old_value(cms: Instance) -> None:
    adopt([cms], charter_document())
    cms.publish_dataset(*CORRECTED.names, 1)
    settle_and_compare([cms])
    for value in ("zq7person", "desk"):
        if cms.engine.name == "sqlite":  # Rucio has no JSON metadata there
            cms.publish(Assert(CONTACT, f'"{value}"'))
        else:
            set_meta(cms, CORRECTED, {"contact": value})
            cms.work()
    adopt([cms], with_order(cms, CORRECTED))
    assert "zq7person" not in repr(everything(cms))


@pytest.mark.long
@pytest.mark.skipif(".dev" in nsync.__version__, reason="a version in development is no release")
def test_this_release_is_stored(cms: Instance, tmp_path: Path) -> None:
    path = STORED / f"{nsync.__version__}{SUFFIXES[cms.engine.name]}"
    if not path.exists():
        add_bulk_forms(cms)
        erase_public_dataset(cms)
        withdraw_public_dataset(cms)
        redact_old_value(cms)
        made = tmp_path / path.name
        made.write_bytes(gzip.compress(dumped(cms), mtime=0))
        pytest.fail(f"this release is not stored: run 'cp {made} {path}', and commit the file")


def upgrade(engine: Engine) -> None:
    """Does what 'nsync bridge install' does."""
    migrations.upgrade(engine)
    triggers.install_live(engine)
    assert differences_to_schema(engine) == []
    engine.dispose()


def has_redacted(cms: Instance) -> bool:
    """Tells whether the database is of 0.8.0 or later."""
    return CORRECTED.name in cms.names("cms")


def documents_of(instance: Instance) -> str:
    with instance.engine.connect() as connection:
        return documents.known(connection).text()


@pytest.fixture(params=sampled(SAMPLE, DATABASES), ids=lambda path: path.name)
def old(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Instance]:
    """Provides cms on an upgraded database of an older release."""
    content = gzip.decompress(request.param.read_bytes())
    with ExitStack() as opened:
        if request.param.name.endswith(SUFFIXES["sqlite"]):
            path = tmp_path / "old.db"
            path.write_bytes(content)
            upgrade(engine_of(path))
            made = Instance(path, tmp_path, "cms", shared=None, durable=False)
        else:
            server: Server = request.getfixturevalue("postgres_server")
            url = opened.enter_context(server.database())
            engine = rucio_postgres.engine_of(url)
            with engine.begin() as connection:
                connection.connection.driver_connection.execute(content.decode())  # type: ignore[union-attr]
            engine.dispose()  # the SQL has left the search path empty
            upgrade(engine)
            made = PostgresInstance(url, "cms")
        opened.callback(made.close)
        if has_redacted(made):
            adopt([made], documents_of(made))
        made.bridge.share(GROWN["cms"])
        yield made


@pytest.mark.parametrize("old", sorted(STORED.glob("*-7a2bc27c.*")), ids=lambda path: path.name, indirect=True)
def test_an_upgraded_database_remembers_what_was_erased(old: Instance) -> None:
    with old.engine.connect() as connection:
        assert list(losses.erased(connection, old.now_ms)) == [Did("cms", "erased")]


def test_an_upgraded_database_goes_on(old: Instance, template_database: Path, tmp_path: Path) -> None:
    belle2 = Instance(template_database, tmp_path, "belle2", ["belle2"], durable=False)
    if has_redacted(old):  # only the documents let a peer take the redacted segment
        adopt([belle2], documents_of(old))
    settle([old, belle2])
    if has_redacted(old):
        with belle2.bridge.database.reading() as tx:
            assert [slot.value for slot in tx.catalogue.values([CONTACT])[CONTACT]] == ['"desk"']
    assert old.names("atlas") == belle2.names("atlas") != set()
    old.publish_dataset("cms", "after-the-upgrade")
    settle([old, belle2])
    assert "after-the-upgrade" in belle2.names("cms")
    assert "withdrawn" not in belle2.names("cms")
    assert common_rows(old, belle2)
    assert old.parked() == belle2.parked() == {}
    assert old.bridge.rebuild(old.now_ms) == 0, "the stored catalogue is the one that the logs give"
    belle2.close()
