"""Writes the data of the family into Rucio's tables.

At full size, atlas has 8444 records with documents, of which the largest has 70 000 files. cms has
150 000 files in datasets of 500, in three PUBLIC containers within a fourth one. These lie between
a million private files, and beside 200 private RSEs. No scope is shared.
"""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from benchmarks.life.rows import Connection

PORTAL_FILES = 1_660_000
SCOPES = {"atlas": "atlas.open", "cms": "cms.data"}
LARGEST, CHANGED, TINY, TOP = "record.largest", "record.changed", "record.tiny", "open.all"
SECOND_RSE, PRIVATE_RSE = "SECOND", "T3_1"
BLOCK_FILES, TRANSACTION_FILES = 500, 50_000


class Shape(NamedTuple):
    """The number of files in each dataset."""

    records: dict[str, int]
    blocks: dict[str, int]
    private: dict[str, int]

    @property
    def files(self) -> int:
        return sum(self.records.values()) + sum(self.blocks.values())


def shape_of(files: int) -> Shape:
    """Returns the shape with so many public files."""
    share, rng = files / PORTAL_FILES, random.Random(1)
    blocks, private = (
        {f"{rng.getrandbits(32):08x}.{kind}": BLOCK_FILES for _ in range(max(3, round(count * share)))}
        for kind, count in (("block", 300), ("private", 2000))
    )
    records = {LARGEST: round(70_000 * share), CHANGED: round(20_000 * share), TINY: 5}
    weights = [min(20_000, rng.lognormvariate(1, 3)) for _ in range(round(8444 * share) - len(records))]
    left, weight_left = files - sum(records.values()) - sum(blocks.values()), sum(weights)
    for number, weight in enumerate(sorted(weights)):
        records[f"record.{number}"] = count = max(1, round(left * weight / weight_left))
        left, weight_left = left - count, weight_left - weight
    return Shape(records, blocks, private)


def in_parts(datasets: Mapping[str, int]) -> list[dict[str, int]]:
    """Splits datasets into those of one transaction each."""
    parts: list[dict[str, int]] = [{}]
    for name, files in datasets.items():
        if sum(parts[-1].values()) >= TRANSACTION_FILES or len(parts[-1]) >= 1000:
            parts.append({})
        parts[-1][name] = files
    return parts


_DATASETS = "unnest(%(names)s::text[], %(sizes)s::int[]) d (name, files)"
_FILE = "'store.' || d.name || '.' || md5(n::text) || '.root'"
_FILES = f"1000000, left(md5(n::text), 8), now(), now() FROM {_DATASETS}, generate_series(1, d.files) n"
_SAME = "bytes, adler32, created_at, updated_at"
_ROWS = (
    f"""INSERT INTO dids (scope, name, account, did_type, is_open, length, bytes, availability, created_at, updated_at)
    SELECT %(scope)s, name, 'root', 'D', false, files, files * 1000000::bigint, 'A', now(), now() FROM {_DATASETS}""",
    f"INSERT INTO dids (scope, name, account, did_type, availability, {_SAME}) SELECT %(scope)s, {_FILE}, 'root', 'F', 'A', {_FILES}",
    f"""INSERT INTO contents (scope, name, child_scope, child_name, did_type, child_type, {_SAME})
    SELECT %(scope)s::text, d.name, %(scope)s, {_FILE}, 'D', 'F', {_FILES}""",
    f"""INSERT INTO replicas (rse_id, scope, name, state, lock_cnt, {_SAME})
    SELECT (SELECT id FROM rses WHERE rse = %(rse)s), %(scope)s, {_FILE}, 'A', 0, {_FILES}""",
)


def add_datasets(user: Connection, scope: str, datasets: Mapping[str, int], rse: str) -> None:
    """Adds private datasets. No trigger would capture them, so none runs, and no foreign key is
    checked."""
    with user.transaction():
        user.execute("SET LOCAL session_replication_role = replica")
        for statement in _ROWS:
            user.execute(statement, {"scope": scope, "names": [*datasets], "sizes": [*datasets.values()], "rse": rse})


def add_containers(user: Connection, scope: str, blocks: Sequence[str]) -> list[str]:
    """Puts the blocks into containers, and returns their names."""
    content = {f"open.{number}": list(blocks[number::3]) for number in range(3)}
    content[TOP] = list(content)
    for name, children in content.items():
        user.execute(
            """INSERT INTO dids (scope, name, account, did_type, is_open, availability, created_at, updated_at)
            VALUES (%s, %s, 'root', 'C', false, 'A', now(), now())""",
            (scope, name),
        )
        user.execute(
            f"""INSERT INTO contents (scope, name, child_scope, child_name, did_type, child_type, created_at, updated_at)
            SELECT %s, %s, %s, unnest(%s::text[]), 'C', '{"C" if name == TOP else "D"}', now(), now()""",
            (scope, name, scope, children),
        )
    return list(content)


def publish(user: Connection, scope: str, names: Sequence[str]) -> None:
    document = "jsonb_build_object('title', 'Muons of ' || name, 'abstract', repeat('collision data ', 200))"
    with user.transaction():
        for table, column, value in (("dids_opendata", "state", "'P'"), ("dids_opendata_meta", "meta", document)):
            user.execute(
                f"""INSERT INTO {table} (scope, name, {column}, created_at, updated_at)
                SELECT %s, name, {value}, now(), now() FROM unnest(%s::text[]) name""",
                (scope, list(names)),
            )


def add_rses(user: Connection, like: str, names: Sequence[str], is_shared: bool) -> None:
    """Adds RSEs that differ from `like` only in their names and prefixes."""
    like_id = "(SELECT id FROM rses WHERE rse = %s)"
    copied = {
        "rses": (f"r.id = {like_id}", "'id', md5(name), 'rse', name"),
        "rse_protocols": (f"r.rse_id = {like_id}", "'rse_id', md5(name), 'prefix', '/' || name || '/'"),
    }
    if is_shared:
        copied["rse_attr_map"] = (f"r.rse_id = {like_id} AND r.key = 'OpenData'", "'rse_id', md5(name)")
    for table, (where, changed) in copied.items():
        user.execute(
            f"""INSERT INTO {table} SELECT n.* FROM {table} r, unnest(%s::text[]) name,
            jsonb_populate_record(r, jsonb_build_object({changed})) n WHERE {where}""",
            (list(names), like),
        )


def add_replica(user: Connection, scope: str, dataset: str, rse: str) -> None:
    """Gives one more file of a dataset a replica, as the end of a transfer does."""
    added = user.execute(
        f"""INSERT INTO replicas (rse_id, scope, name, state, lock_cnt, {_SAME})
        SELECT s.id, child_scope, child_name, 'A', 0, bytes, adler32, now(), now() FROM contents c, rses s
        WHERE c.scope = %s AND c.name = %s AND s.rse = %s AND (
            SELECT 1 FROM replicas r WHERE r.scope = child_scope AND r.name = child_name AND r.rse_id = s.id
        ) IS NULL LIMIT 1""",
        (scope, dataset, rse),
    )
    assert added.rowcount == 1


def change_title(user: Connection, scope: str, name: str) -> None:
    titled = "meta || jsonb_build_object('title', 'Muons ' || now())"
    user.execute(f"UPDATE dids_opendata_meta SET meta = {titled} WHERE scope = %s AND name = %s", (scope, name))


def set_readable(user: Connection, rse: str, is_readable: bool) -> None:
    user.execute("UPDATE rses SET availability_read = %s WHERE rse = %s", (is_readable, rse))
