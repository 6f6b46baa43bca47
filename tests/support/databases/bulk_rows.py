"""Inserts many rows into the tables of Rucio at once. Rucio's own functions would need a minute."""

from __future__ import annotations

from sqlalchemy import text

from tests.support.databases.instances import Instance

_NUMBERS = "WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i < :count - 1)"
_NOW = {"sqlite": "strftime('%Y-%m-%d %H:%M:%f', 'now')", "postgresql": "timezone('utc', now())"}


def load_files(instance: Instance, scope: str, count: int) -> None:
    """Inserts `count` files with one replica each, as a bulk load does: in one transaction, and all
    with the same time."""
    name, now = "'bulk.' || CAST(n.i AS VARCHAR(10))", _NOW[instance.engine.dialect.name]
    values = {"count": count, "scope": scope}
    with instance.engine.begin() as connection:
        connection.execute(
            text(
                f"{_NUMBERS} INSERT INTO dids (scope, name, account, did_type, bytes, adler32, availability,"
                f" created_at, updated_at) SELECT :scope, {name}, 'root', 'F', 10, '00000001', 'A', {now}, {now} FROM n"
            ),
            values,
        )
        connection.execute(
            text(
                f"{_NUMBERS} INSERT INTO replicas (scope, name, rse_id, bytes, adler32, state, lock_cnt, created_at,"
                f" updated_at) SELECT :scope, {name}, (SELECT id FROM rses WHERE rse = 'DISK'), 10, '00000001', 'A', 0,"
                f" {now}, {now} FROM n"
            ),
            values,
        )


def load_datasets(instance: Instance, scope: str, label: str, files: int, with_all_tables: bool = False) -> list[str]:
    """Inserts files N.LABEL.f with replicas on PostgreSQL, twenty in each dataset N.LABEL. Returns
    the names of these. `with_all_tables` adds JSON, archives, rules and locks."""
    count = files // 20
    file, dataset = f"'{scope}', i || '.{label}.f'", f"'{scope}', mod(i, {count}) || '.{label}'"
    disk, rule = "(SELECT id FROM rses WHERE rse = 'DISK')", f"CAST(md5(concat({dataset})) AS uuid)"
    rows = [
        ("dids", "account, did_type, availability, is_open", f"{dataset}, 'root', 'D', 'A', TRUE", count),
        ("dids", "account, did_type, availability, bytes, adler32", f"{file}, 'root', 'F', 'A', 10, '00000001'", files),
        (
            "contents",
            "child_scope, child_name, did_type, child_type, bytes, adler32",
            f"{dataset}, {file}, 'D', 'F', 10, '00000001'",
            files,
        ),
        ("replicas", "rse_id, state, lock_cnt, bytes, adler32", f"{file}, {disk}, 'A', 0, 10, '00000001'", files),
    ]
    if with_all_tables:
        rows += [
            ("did_meta", "meta", f"{file}, '{{}}'", files),
            (
                "archive_contents",
                "child_scope, child_name",
                f"{file}, '{scope}', mod(i + 1, {files}) || '.{label}.f'",
                files,
            ),
            (
                "collection_replicas",
                "rse_id, did_type, state, bytes, length",
                f"{dataset}, {disk}, 'D', 'A', 0, 0",
                count,
            ),
            (
                "rules",
                'id, account, did_type, state, "grouping", locked, purge_replicas, rse_expression, notification,'
                " ignore_availability, ignore_account_limit, priority, split_container, activity",
                f"{dataset}, {rule}, 'root', 'D', 'O', 'D', FALSE, FALSE, 'DISK', 'N', FALSE, FALSE, 3, FALSE, ''",
                count,
            ),
            ("locks", "rule_id, rse_id, account, state", f"{file}, {rule}, {disk}, 'root', 'O'", files),
        ]
    inserts = (
        f"INSERT INTO {table} (scope, name, {columns}, created_at, updated_at)"
        f" SELECT {values}, {_NOW['postgresql']}, {_NOW['postgresql']} FROM generate_series(0, {number - 1}) i"
        for table, columns, values, number in rows
    )
    instance.edit("SET LOCAL enable_seqscan = off", "DISCARD PLANS", *inserts)  # for the foreign keys
    return [f"{number}.{label}" for number in range(count)]
