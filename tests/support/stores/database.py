"""Makes databases that have only the tables of nsync, and returns their content for comparisons."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any

from sqlalchemy import Engine, create_engine, select
from sqlalchemy.pool import StaticPool

from nsync.core.charter.charter import Charter
from nsync.core.charter.permissions import EFFECTIVE
from nsync.core.log.heads import Receipt
from nsync.core.namespace.keys import Attribute, Did
from nsync.core.namespace.ops import Assert, Retract, decode_op
from nsync.crdt import Slot
from nsync.signing import verify
from nsync.store import migrations, schema
from nsync.store.records import index as record_index
from nsync.store.sql.stand_alone import create_tables
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Applied, Transaction, decode_batch
from tests.support.fixed_keys import CHARTER
from tests.support.stores.memory_namespace import MemoryNamespace
from tests.support.stores.outcomes import by_the_rules, outcome_of
from tests.support.stores.stored_keys import all_entries, keys_in


def memory_engine() -> Engine:
    engine = create_engine("sqlite://", poolclass=StaticPool)
    create_tables(engine)
    return engine


@contextmanager
def disposed(engine: Engine) -> Iterator[Engine]:
    """Yields `engine` and closes it at the end, also when Hypothesis stops an example early."""
    try:
        yield engine
    finally:
        engine.dispose()


def empty(engine: Engine) -> None:
    """Deletes all rows. This is faster than a new database for each example of a property."""
    with engine.begin() as connection:
        for table in schema.metadata.sorted_tables:
            connection.execute(table.delete())
        record_index.clear(connection)


def differences_to_schema(engine: Engine) -> list[object]:
    """Returns the differences that alembic finds between the nsync tables and the schema."""
    from alembic.autogenerate import compare_metadata
    from alembic.runtime.migration import MigrationContext

    from nsync.store import migrations

    with engine.connect() as connection:
        options = {
            "compare_type": True,
            "compare_server_default": True,
            "version_table": migrations.VERSION_TABLE,
            "include_name": lambda name, kind, parents: kind != "table" or migrations.is_declared(name),
        }
        return list(compare_metadata(MigrationContext.configure(connection, opts=options), schema.metadata))


def receive(engine: Engine, frames: list[bytes], charter: Charter = CHARTER) -> Receipt:
    segments, refusals = decode_batch(frames, charter, verify)
    with writing(engine) as connection:
        stored = Transaction(connection, charter).store(segments)
    return Receipt(stored.stored, (*refusals, *stored.refusals))


def apply_all(engine: Engine, now_ms: int = 1 << 44, charter: Charter = CHARTER) -> list[Applied]:
    found = []
    while True:
        with writing(engine) as connection:
            applied = Transaction(connection, charter).apply_next(now_ms)
        if applied is None:
            return found
        found.append(applied)


def apply_in_groups(engine: Engine, charter: Charter = CHARTER) -> list[Applied]:
    """Applies all that waits in one transaction, as a node does that is behind."""
    with writing(engine) as connection:
        log = Transaction(connection, charter)
        with log.applying_several():
            return list(iter(lambda: log.apply_next(1 << 44), None))


def plain(slots: Iterable[Slot]) -> list[Slot]:
    """Returns the slots in a fixed order, without the numbers of their branches, which differ
    between databases."""
    return sorted(
        (s._replace(dot=s.dot._replace(branch=0), segment=b"") for s in slots),
        key=lambda slot: (slot.order, repr(slot.value)),
    )


def contents(engine: Engine, charter: Charter = CHARTER) -> dict[str, Any]:
    """Returns the slots, claims, heads, effective statements, catalogue and conflicts of a
    database."""
    with writing(engine) as connection:
        log = Transaction(connection, charter)
        rows = connection.execute(select(schema.op.c.branch, schema.op.c.seq, schema.op.c.raw)).all()
        kept = [row.raw for row in rows if row.seq <= log.branches.by_id[row.branch].applied]
        keys = {one.key for raw in kept for one in decode_op(raw) if isinstance(one, (Assert, Retract))}
        clashing = keys_in(connection, schema.conflict)
        about = log.catalogue.about({key for key in keys if isinstance(key, Did)})
        catalogue = all_entries(log.catalogue)
        conflicts = log.catalogue.conflicts({fact for fact in clashing if not isinstance(fact, Attribute)})
        return {
            "slots": {key: plain(slots) for key, slots in log.catalogue.slots(keys).items()},
            "claims": {did: plain(found.claims) for did, found in about.items() if found.claims},
            "about": {
                did: {key: plain(slots) for key, slots in found.slots.items()}
                for did, found in about.items()
                if found.slots
            },
            "heads": sorted(branch.head for branch in log.heads().values()),
            "effective": {
                (key, *plain([said.slot]))
                for key in keys
                for said, ruling in log.catalogue.statements.history(key)
                if ruling and ruling.validity == EFFECTIVE
            },
            "outcome": outcome_of(catalogue, conflicts),
            "catalogue": catalogue,
            "conflicts": conflicts,
        }


def reference_contents(state: MemoryNamespace) -> dict[str, Any]:
    """Returns the same as `contents`, by the reference. That knows no wording of conflicts, so
    the last two parts are what nsync derives in memory."""
    history = state.history
    known = state.slots(state.slot_keys())
    dids = {key for key in state.stated_keys() if isinstance(key, Did)}
    catalogue, conflicts = state.recomputed()
    return {
        "slots": {key: plain(slots) for key, slots in known.items()},
        "claims": {did: plain(claims) for did, claims in history.claims_by_did.items()},
        "about": {
            did: {key: plain(its) for key, its in found.slots.items()}
            for did, found in state.about(dids).items()
            if found.slots
        },
        "heads": sorted(state.ends()),
        "effective": {(said.key, *plain([said.slot])) for said, ruling in history.rulings if ruling.effective},
        "outcome": by_the_rules(history),
        "catalogue": catalogue,
        "conflicts": {fact: sorted(found) for fact, found in conflicts.items()},
    }


def run_printed_upgrade(engine: Engine) -> None:
    """Upgrades the tables as their owner does, with the SQL that nsync prints."""
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        script, driver = migrations.upgrade_sql(connection), connection.connection.driver_connection
        assert driver is not None
        if engine.name == "sqlite":
            driver.executescript(script)
        else:
            driver.execute(script)


def set_back_to_0012(engine: Engine) -> None:
    """Gives current tables the columns and the revision of release 0.4.0."""
    added = import_module("nsync.store.migrations.versions.0014_codes_for_texts").COLUMNS
    with engine.begin() as connection:
        for table, column, _, _ in added:
            connection.exec_driver_sql(f"ALTER TABLE {table} DROP COLUMN {column}")
        connection.exec_driver_sql("ALTER TABLE nsync_unwritten DROP COLUMN old_value")
        connection.exec_driver_sql("ALTER TABLE nsync_unwritten DROP COLUMN is_postponed")
        connection.exec_driver_sql("ALTER TABLE nsync_conflict DROP COLUMN loser_id")
        connection.exec_driver_sql("ALTER TABLE nsync_withheld DROP COLUMN digest")
        connection.exec_driver_sql("DROP TABLE nsync_outdated")
        connection.exec_driver_sql("DROP TABLE nsync_redacted")
        connection.exec_driver_sql("DROP INDEX nsync_record_newest")
        connection.exec_driver_sql("DROP INDEX nsync_parked_cause")
        for column in ("excerpt", "published_s"):
            connection.exec_driver_sql(f"ALTER TABLE nsync_record DROP COLUMN {column}")
        connection.exec_driver_sql("UPDATE nsync_alembic_version SET version_num = '0012'")
