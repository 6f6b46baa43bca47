"""Tells whether a node runs on this database. Each node writes here every few seconds that it runs.

A command cannot ask the node itself, because the node may run on another machine. If the node runs
beside the command, the operating system knows at once whether its process has ended. Otherwise the
node counts as running until it was silent for SILENT_MS_MAX.

The record is also the evidence that a node can work. One whose database takes no writes cannot
say so here. But its record gets old, and anybody can read that.

It also says with which key the node signs, so that a rotation never revokes a key that is in use.
"""

from __future__ import annotations

import hashlib
import json
import os
import socket
from pathlib import Path
from typing import NamedTuple, Optional

from sqlalchemy import Connection, Engine, delete, insert, select, text

from nsync.store import schema
from nsync.store.sql import named_values
from nsync.store.sql.transactions import IDLE_TRANSACTION_S_MAX, writing

SILENT_MS_MAX = 60_000
"""How long a node on another machine may be silent. It writes every 10 s, and clocks
differ."""
BUSY_MS_MAX = 600_000
"""How long a living process may be silent. On SQLite a node cannot write here while somebody
else writes a large changeset."""
STALLED_MS = 30_000
"""After how long without a record a living node cannot work, on PostgreSQL. There no changeset
delays the record."""

_NODE = schema.node.c
_REFUSED = "refused settings"
"""Names the value that says, for each process, why it has not taken its new settings."""
_READ_ONLY = text(
    "SELECT current_setting('transaction_read_only') = 'on' AND has_table_privilege('nsync_node', 'INSERT'),"
    " pg_is_in_recovery()"
)


class NodeRecord(NamedTuple):
    """Holds what one node last wrote about itself."""

    process: str
    """The name of its process (`this_process`)."""
    seen_ms: int
    """When it wrote this."""
    ended: bool = False
    """Tells whether it has stopped in order."""
    problem: str = ""
    """Why its last transaction was rolled back; empty in the normal case."""
    key: str = ""
    """The `key_id` of the key that it signs with; empty if an earlier release wrote the record."""
    key_file: str = ""
    """The `file_id` of the file from which it reads its key."""

    def runs(self, now_ms: int) -> bool:
        """Tells whether this node runs."""
        lives = _lives(self.process)
        silent_ms_max = SILENT_MS_MAX if lives is None else BUSY_MS_MAX
        return not self.ended and lives is not False and now_ms - self.seen_ms < silent_ms_max

    def is_stalled(self, now_ms: int, dialect: str) -> bool:
        """Tells whether the process of this node is known to live, and has stopped writing."""
        is_old = now_ms - self.seen_ms >= stalled_ms(dialect)
        return is_old and not self.ended and _lives(self.process) is True

    def works(self, now_ms: int, dialect: str) -> bool:
        """Tells whether this node runs, and has recently written to the database."""
        return self.runs(now_ms) and not self.is_stalled(now_ms, dialect)

    @property
    def is_known_down(self) -> bool:
        """Tells whether this node has ended for certain. One on another machine may only be unable
        to write."""
        return self.ended or _lives(self.process) is False


def stalled_ms(dialect: str) -> int:
    """Returns after how long without a record a living node cannot work."""
    return BUSY_MS_MAX if dialect == "sqlite" else STALLED_MS


def any_works(connection: Connection, now_ms: int) -> bool:
    """Tells whether a node keeps this database up to date."""
    return any(node.works(now_ms, connection.dialect.name) for node in load(connection))


def why_read_only(connection: Connection) -> Optional[str]:
    """Says why a node with the role of `connection` cannot write here; None if nothing is known
    against it. A role for monitoring may be read-only on purpose, so it learns nothing."""
    if connection.dialect.name != "postgresql":
        return None
    is_read_only, is_standby = connection.execute(_READ_ONLY).one()
    if not is_read_only:
        return None
    return "it is a standby" if is_standby else "default_transaction_read_only is on"


def write(engine: Engine, record: NodeRecord) -> None:
    """Stores `record`, and removes the nodes that are silent for long.

    On PostgreSQL this does not wait for the write lock, so a node that works for minutes is still
    known to run.
    """
    # A record that a wrong clock has dated ahead would otherwise count as running until then.
    is_old = ~_NODE.seen_ms.between(record.seen_ms - SILENT_MS_MAX, record.seen_ms + BUSY_MS_MAX)
    is_own = _NODE.process == record.process
    with writing(engine) if engine.dialect.name == "sqlite" else engine.begin() as connection:
        if engine.dialect.name == "postgresql":  # else a session that is cut off here would keep the row locked
            connection.exec_driver_sql(f"SET LOCAL idle_in_transaction_session_timeout = '{IDLE_TRANSACTION_S_MAX}s'")
        connection.execute(delete(schema.node).where(is_own | is_old))
        connection.execute(insert(schema.node).values(record._asdict()))


def note_end(engine: Engine, now_ms: int) -> None:
    """Records that the node of this process has stopped in order, if it has a record."""
    with engine.connect() as connection:
        own = next((node for node in load(connection) if node.process == this_process()), None)
    if own is not None:
        write(engine, own._replace(seen_ms=now_ms, ended=True, problem=""))


def load(connection: Connection) -> list[NodeRecord]:
    """Returns the nodes of this database, the one that wrote last first."""
    query = select(*(_NODE[field] for field in NodeRecord._fields)).order_by(_NODE.seen_ms.desc())
    return [NodeRecord(*row) for row in connection.execute(query)]


# ---- keys


def key_id(public: bytes) -> str:
    """Returns the beginning of a public key, as messages show it."""
    return public.hex()[:12]


def file_id(path: Path) -> str:
    """Returns a short name that differs for a copy of the file at another path or host."""
    return hashlib.sha256(os.fsencode(f"{socket.gethostname()}:{os.path.realpath(path)}")).hexdigest()[:16]


# ---- settings that a node has refused


def note_refusal(engine: Engine, reason: Optional[str]) -> None:
    """Stores why this process has not taken its new settings; None if it has."""
    with engine.connect() as connection:
        if _refusals(connection).get(this_process()) == reason:
            return
    with writing(engine) as connection:
        others = {node.process for node in load(connection)} - {this_process()}
        refusals = {process: text for process, text in _refusals(connection).items() if process in others}
        if reason is not None:
            refusals[this_process()] = reason
        named_values.write(connection, _REFUSED, json.dumps(refusals).encode())


def refused_settings(connection: Connection, now_ms: int) -> list[str]:
    """Returns why running nodes have not taken their new settings."""
    refusals = _refusals(connection)
    if not refusals:
        return []
    running = {node.process for node in load(connection) if node.runs(now_ms)}
    return sorted({reason for process, reason in refusals.items() if process in running})


def _refusals(connection: Connection) -> dict[str, str]:
    return dict(json.loads(named_values.read(connection, _REFUSED) or b"{}"))


# ---- processes


def this_process() -> str:
    """Returns a name that no other process has, on any machine and in any container: the boot, the
    namespace of processes, the process, and when it began."""
    return f"{_machine()} {os.getpid()} {_began(os.getpid())}"


def _lives(process: str) -> Optional[bool]:
    """Tells whether a process runs; None if it is on another machine or in another container."""
    machine, pid, began = process.rsplit(" ", 2)
    if machine != _machine():
        return None
    try:
        os.kill(int(pid), 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        pass  # it belongs to another user
    return _began(int(pid)) in (began, "?")


def _machine() -> str:
    return f"{Path('/proc/sys/kernel/random/boot_id').read_text().strip()} {Path('/proc/self/ns/pid').readlink()}"


def _began(pid: int) -> str:
    """Returns when a process began, in ticks since the boot. Returns "ended" for one that waits for
    its parent, and "?" if this user may not see it."""
    try:
        state, *fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return "?"
    return "ended" if state in "ZX" else fields[18]
