"""Writes the rows of Rucio's users by SQL functions, so that several databases get the same rows.

`stage` makes numbered files with names, GUIDs and events as ATLAS has them. The other functions
return statements that take a range of these numbers. A file has a row in each of `dids`, `contents`
and `replicas`.
"""

from __future__ import annotations

from typing import Any

import psycopg

from benchmarks import instances

Connection = psycopg.Connection[tuple[Any, ...]]

TABLES = ("dids", "contents", "replicas", "dids_opendata")
"""Names the tables of Rucio that are written."""

_FUNCTIONS = """
CREATE UNLOGGED TABLE bench_files (i int PRIMARY KEY, name text, bytes bigint, adler32 text, guid uuid, events bigint);
CREATE FUNCTION bench_replicas(sc text, rse_name text, lo int, hi int) RETURNS void LANGUAGE plpgsql AS $$ BEGIN
  INSERT INTO replicas (rse_id, scope, name, bytes, adler32, state, lock_cnt, created_at, updated_at)
  SELECT (SELECT id FROM rses WHERE rse = rse_name), sc, name, bytes, adler32, 'A', 0, now(), now()
  FROM bench_files WHERE i >= lo AND i < hi;
END $$;
CREATE FUNCTION bench_attach(sc text, ds text, lo int, hi int) RETURNS void LANGUAGE plpgsql AS $$ BEGIN
  INSERT INTO contents (scope, name, child_scope, child_name, did_type, child_type, bytes, adler32, guid, events,
                        rule_evaluation, created_at, updated_at)
  SELECT sc, ds, sc, name, 'D', 'F', bytes, adler32, guid, events, true, now(), now()
  FROM bench_files WHERE i >= lo AND i < hi;
END $$;
CREATE FUNCTION bench_files(sc text, ds text, rse_name text, lo int, hi int) RETURNS void LANGUAGE plpgsql AS $$ BEGIN
  INSERT INTO dids (scope, name, account, did_type, monotonic, hidden, obsolete, availability, suppressed, bytes,
                    adler32, guid, events, transient, purge_replicas, created_at, updated_at)
  SELECT sc, name, 'root', 'F', false, false, false, 'A', false, bytes, adler32, guid, events, false, true, now(), now()
  FROM bench_files WHERE i >= lo AND i < hi;
  PERFORM bench_attach(sc, ds, lo, hi);
  PERFORM bench_replicas(sc, rse_name, lo, hi);
END $$;
CREATE FUNCTION bench_dataset(sc text, ds text, rse_name text, lo int, hi int, closed bool, public bool) RETURNS void
LANGUAGE plpgsql AS $$ BEGIN
  INSERT INTO dids (scope, name, account, did_type, is_open, monotonic, hidden, obsolete, availability, suppressed,
                    transient, purge_replicas, created_at, updated_at, length, bytes, events)
  SELECT sc, ds, 'root', 'D', NOT closed, false, false, false, 'A', false, false, true, now(), now(),
         count(*), sum(bytes), sum(events) FROM bench_files WHERE i >= lo AND i < hi AND closed;
  PERFORM bench_files(sc, ds, rse_name, lo, hi);
  IF public THEN
    INSERT INTO dids_opendata (scope, name, state, created_at, updated_at) VALUES (sc, ds, 'P', now(), now());
  END IF;
END $$;
"""

_DIGEST = """
SELECT (SELECT count(*) || ':' || sum(hashtext(concat_ws('|', scope, name, did_type, is_open, adler32, guid, datatype,
          CASE did_type WHEN 'F' THEN bytes + events END))) FROM dids),
       (SELECT count(*) || ':' || sum(hashtext(concat_ws('|', scope, name, child_name, bytes, guid))) FROM contents),
       (SELECT count(*) || ':' || sum(hashtext(concat_ws('|', scope, name, bytes, adler32, state))) FROM replicas),
       (SELECT count(*) || ':' || sum(hashtext(concat_ws('|', scope, name, state))) FROM dids_opendata)
"""


def connect(url: str) -> Connection:
    """Connects to the database of an SQLAlchemy URL. Each statement is a transaction. Foreign keys
    are checked by their indexes also without statistics, as in nsync's own writes."""
    made = psycopg.connect(url.replace("+psycopg", ""), autocommit=True)
    made.execute("SET enable_seqscan = off; SET enable_bitmapscan = off; SET jit = off")
    return made


def stage(connection: Connection, count: int) -> None:
    """Makes the functions, and the files from 0 to `count`. They are the same each time."""
    connection.execute(_FUNCTIONS)
    with connection.cursor().copy("COPY bench_files FROM STDIN") as copy:
        for number, file in enumerate(instances.files(count)):
            copy.write_row((number, *file))
    connection.execute("ANALYZE bench_files")


def file_name(number: int) -> str:
    return f"DAOD_PHYSLITE.37110937._{number:07d}.pool.root.1"


def file_number(name: str) -> int:
    return int(name.split(".")[2].lstrip("_"))


def dataset(scope: str, name: str, rse: str, numbers: range, closed: bool = True, public: bool = True) -> str:
    """Returns the statement that makes a dataset of new files, with replicas at the RSE `rse`."""
    return f"SELECT bench_dataset('{scope}', '{name}', '{rse}', {numbers.start}, {numbers.stop}, {closed}, {public})"


def files(scope: str, name: str, rse: str, numbers: range) -> str:
    """Returns the statement that adds new files to the open dataset `name`."""
    return f"SELECT bench_files('{scope}', '{name}', '{rse}', {numbers.start}, {numbers.stop})"


def replicas(scope: str, rse: str, numbers: range) -> str:
    """Returns the statement that gives known files one more replica."""
    return f"SELECT bench_replicas('{scope}', '{rse}', {numbers.start}, {numbers.stop})"


def delete_replicas(scope: str, rse: str, numbers: range) -> str:
    """Returns the statement that deletes the replicas of known files at one RSE."""
    return f"DELETE FROM replicas WHERE {_named(scope, numbers)} AND rse_id = (SELECT id FROM rses WHERE rse = '{rse}')"


def set_datatype(scope: str, datatype: str, numbers: range) -> str:
    """Returns the statement that changes one column of known files."""
    return f"UPDATE dids SET datatype = '{datatype}', updated_at = now() WHERE {_named(scope, numbers)}"


def add_json_keys(scope: str, count: int, numbers: range) -> str:
    """Returns the statement that gives known files JSON keys: numbers and texts, all different."""
    values = [f"{'md5' if key % 2 else 'hashtext'}(name || '{key}')" for key in range(count)]
    document = "jsonb_build_object({})".format(", ".join(f"'key{key}', {value}" for key, value in enumerate(values)))
    added = f"SELECT scope, name, {document}, 'F', now(), now() FROM dids WHERE {_named(scope, numbers)}"
    return f"INSERT INTO did_meta (scope, name, meta, did_type, created_at, updated_at) {added}"


def publish(scope: str, name: str) -> str:
    """Returns the statements that close a dataset, and make it PUBLIC."""
    return (
        f"UPDATE dids SET is_open = false WHERE scope = '{scope}' AND name = '{name}';"
        " INSERT INTO dids_opendata (scope, name, state, created_at, updated_at)"
        f" VALUES ('{scope}', '{name}', 'P', now(), now())"
    )


def _named(scope: str, numbers: range) -> str:
    return f"scope = '{scope}' AND name BETWEEN '{file_name(numbers[0])}' AND '{file_name(numbers[-1])}'"


def attach(scope: str, name: str, numbers: range) -> str:
    """Returns the statement that attaches known files to the open dataset `name`."""
    return f"SELECT bench_attach('{scope}', '{name}', {numbers.start}, {numbers.stop})"


def detach(scope: str, name: str, numbers: range) -> str:
    """Returns the statement that detaches files from the open dataset `name`."""
    files = f"child_scope = '{scope}' AND child_name BETWEEN '{file_name(numbers[0])}' AND '{file_name(numbers[-1])}'"
    return f"DELETE FROM contents WHERE scope = '{scope}' AND name = '{name}' AND {files}"


def digest(connection: Connection) -> tuple[Any, ...]:
    """Returns a count and a checksum for each table, of what is equal at all instances."""
    return connection.execute(_DIGEST).fetchall()[0]
