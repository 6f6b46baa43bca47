"""Stores how far the follower has come, and what does not fit, in Rucio's table `configs`.

Both are written in the transaction of a round. So they always agree with the rows, also after a
kill or a restore. Rucio's `config` functions are not used, since they cache values in memcached.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import Enum
from hashlib import sha256
from typing import NamedTuple, Optional

from more_itertools import sliced
from rucio.db.sqla.models import Config
from sqlalchemy import delete, insert, select, update
from sqlalchemy.orm import Session

from nsync import Did

MISFITS_MAX = 1000
"""How many DIDs are listed as misfits. Others are found again by a comparison of everything."""
VALUE_CHARS_MAX = 4000
"""The width of a value of `configs`."""
TEXT_CHARS_MAX = 1500
"""The longest stored name or reason, in JSON. Two of them fit into a value of `configs`."""
CUT = "…"
"""Ends a text that was too long. No Rucio takes such a name, so it is not tried again."""


class Phase(str, Enum):
    """A pass over the DIDs of a task, in the order of their names."""

    ROWS = "rows"
    """Writes each DID with its links to its parents, its replicas and its metadata."""
    LEFTOVERS = "leftovers"
    """Finds rows that have left the namespace. Only a comparison needs it."""
    COLLECTIONS = "collections"
    """Closes collections and makes them PUBLIC, now that their content is here."""


@dataclass
class Task:
    """The changes that are being written. A task can take many rounds."""

    until: str
    """The cursor after these changes."""
    is_comparison: bool
    """Whether all DIDs are compared, since the feed cannot say which have changed."""
    phase: Phase = Phase.ROWS
    after: Optional[Did] = None
    """The last DID that is done in this phase."""
    after_child: Optional[Did] = None
    """If the site's own DIDs in `after` are being compared: the last one that is done."""
    has_new_misfits: bool = False

    def __str__(self) -> str:
        work = {Phase.ROWS: "writing DIDs", Phase.LEFTOVERS: "looking for DIDs that have left"}
        after = "" if self.after is None else f" after {self.after}"
        return work.get(self.phase, "closing and publishing collections") + after


@dataclass
class Position:
    """How far the follower has come. Times are seconds since 1970."""

    cursor: Optional[str] = None
    """All changes up to this cursor are written."""
    suspensions_cursor: Optional[str] = None
    """The suspensions up to this cursor are written. It runs ahead of `cursor`."""
    must_review: bool = False
    """Whether that holds only once all that is PUBLIC here has been compared."""
    reviewed_until: Optional[Did] = None
    applied_ops: dict[str, int] = field(default_factory=dict)
    """How far the sidecar has been in each log. One that has less was restored, and shows the
    past. Each log has a row of its own, since a value of `configs` could not take them all."""
    task: Optional[Task] = None
    must_compare: bool = True
    has_unlisted: bool = False
    """Whether there are more misfits than are listed."""
    behind_since_s: Optional[float] = None
    retry_at_s: float = 0
    compared_at_s: float = 0
    choice: Optional[str] = None
    """The digest of the option `scopes`."""
    has_marks: bool = False
    """Whether the follower's own suspensions and distances are marked (`upgrade`)."""
    sleep_s: int = 10
    """The `--sleep-time` of the last daemon, by which its heartbeat is judged."""


class Code(str, Enum):
    """Why something does not fit."""

    LOCAL_NAME = "local-name"
    BAD_NAME = "bad-name"
    BAD_VALUE = "bad-value"
    OWN_STORAGE = "own-storage"
    LOCAL_RULE = "local-rule"
    WITHDRAWN = "withdrawn"
    WAITING = "waiting"
    NOT_WHOLE = "not-whole"
    NOT_CHOSEN = "not-chosen"
    SUSPENDED_HERE = "suspended-here"
    LOCKED = "locked"
    REFUSED = "refused"
    OWN_PRIVATE = "own-private"
    LAST_COPY = "last-copy"
    FOREIGN_TOKENS = "foreign-tokens"


class Kind(str, Enum):
    """What does not fit."""

    SCOPE = "scope"
    RSE = "rse"
    DID = "did"
    COLLECTION = "collection"
    """The close or the PUBLIC state of a DID, which a later phase writes."""
    LOCAL_COLLECTION = "local-collection"
    """A collection of a local user that the removal of all foreign data would endanger."""
    OPTION = "option"
    """An option of Rucio that is unsafe beside foreign data."""


class Misfit(NamedTuple):
    """Something that is not written as the namespace has it."""

    kind: Kind
    scope: str
    """The scope, or the instance of an RSE."""
    name: str
    code: Code
    reason: str
    """What is wrong and what resolves it, for people."""
    withdrawal: str = ""
    """The digest of the withdrawal that it is about."""

    @property
    def subject(self) -> str:
        """Returns the scope, RSE or DID as people write it."""
        return f"{self.scope}:{self.name}" if self.name else self.scope


def is_storable(did: Did) -> bool:
    """Tells whether a position can name this DID."""
    return len(json.dumps([did.scope, did.name])) <= TEXT_CHARS_MAX


class State:
    """The position and the misfits of one VO, within one transaction."""

    def __init__(self, session: Session, vo: str, lock: bool = True) -> None:
        """With `lock`, a second follower of this VO waits here until the transaction ends."""
        self._session = session
        self._section = f"nsync-follow.{vo}"
        self._misfit_section = f"nsync-follow.{vo}.misfits"
        self._log_section = f"nsync-follow.{vo}.logs"
        self._connection_section = f"nsync-follow.{vo}.transfers"
        self._stored_connections: dict[str, str] = {}
        self._connections: dict[str, str] = {}
        query = select(Config.value).where(Config.section == self._section, Config.opt == "position")
        self._stored_position = session.execute(query.with_for_update() if lock else query).scalar()
        self.position = Position(has_marks=True)  # a first run has nothing to repair
        if self._stored_position is not None:
            self.position = _read_position(self._stored_position)
        self.has_run = self._stored_position is not None
        if lock and not self.has_run:  # the new row is the lock
            self._stored_position = _written_position(self.position)
            session.add(Config(section=self._section, opt="position", value=self._stored_position))
            session.flush()
        self._stored_logs = self._rows(self._log_section)
        self.position.applied_ops = {log: int(ops) for log, ops in self._stored_logs.items()}
        self._stored_misfits = {key: _read_misfit(text) for key, text in self._rows(self._misfit_section).items()}
        self._misfits = dict(self._stored_misfits)

    def misfits(self, *kinds: Kind) -> list[Misfit]:
        """Returns the listed misfits of these kinds, or all of them."""
        return sorted(misfit for misfit in self._misfits.values() if not kinds or misfit.kind in kinds)

    def new_misfits(self) -> list[Misfit]:
        """Returns those that were not listed before this transaction, or for another cause."""
        causes_before = {(key, misfit.code) for key, misfit in self._stored_misfits.items()}
        return sorted(misfit for key, misfit in self._misfits.items() if (key, misfit.code) not in causes_before)

    def resolved_misfits(self) -> list[Misfit]:
        """Returns those that this transaction has taken off the list."""
        return sorted(misfit for key, misfit in self._stored_misfits.items() if key not in self._misfits)

    def replace(self, kind: Kind, tried: Iterable[tuple[str, str]], misfits: Iterable[Misfit]) -> None:
        """Notes the result of a try: of the scopes and names `tried`, only `misfits` do not fit.
        Of each withdrawal, one DID is listed even if the list is full."""
        told_before = self._withdrawals()
        if self._misfits:
            for scope, name in tried:
                self._misfits.pop(_key(kind, scope, name), None)
        told = self._withdrawals()
        for misfit in misfits:
            if self._has_room(misfit) or (misfit.withdrawal and misfit.withdrawal not in told):
                short = misfit._replace(name=_shortened(misfit.name), reason=_shortened(misfit.reason))
                self._misfits[_key(kind, misfit.scope, misfit.name)] = short
                told.add(misfit.withdrawal)
            else:
                self.position.has_unlisted = True
        # The last listed DID of a withdrawal may have stood for others.
        if self.position.has_unlisted and told_before - told:
            self.position.compared_at_s = 0

    def _has_room(self, misfit: Misfit) -> bool:
        """Scopes, RSEs and options are always listed: they are few, and affect many DIDs."""
        is_few = misfit.kind in (Kind.SCOPE, Kind.RSE, Kind.OPTION) or misfit.code == Code.LOCKED
        return is_few or len(self._misfits) < MISFITS_MAX

    def _withdrawals(self) -> set[str]:
        return {misfit.withdrawal for misfit in self._misfits.values() if misfit.withdrawal}

    def update_connections(self, connect: Callable[[Optional[str]], Optional[str]]) -> None:
        """Passes the memory of `foreign.connect_rses` through `connect`. It takes several rows."""
        stored = self._stored_connections = self._rows(self._connection_section)
        memory = connect("".join(stored[key] for key in sorted(stored)) or None) or ""
        parts = sliced(memory, VALUE_CHARS_MAX)
        self._connections = {f"{index * VALUE_CHARS_MAX:09}": part for index, part in enumerate(parts)}

    def save(self) -> None:
        """Writes what has changed."""
        position = _written_position(self.position)
        if position != self._stored_position:
            row = update(Config).where(Config.section == self._section, Config.opt == "position")
            self._session.execute(row.values(value=position))
        logs = {log: str(ops) for log, ops in self.position.applied_ops.items()}
        self._replace_rows(self._log_section, self._stored_logs, logs)
        self._replace_rows(self._connection_section, self._stored_connections, self._connections)
        self.save_misfits()

    def save_misfits(self) -> None:
        """Writes only the list. That needs no lock."""
        self._replace_rows(
            self._misfit_section, _written_misfits(self._stored_misfits), _written_misfits(self._misfits)
        )

    def _rows(self, section: str) -> dict[str, str]:
        rows = self._session.execute(select(Config.opt, Config.value).where(Config.section == section))
        return {row.opt: row.value for row in rows}

    def _replace_rows(self, section: str, stored: dict[str, str], wanted: dict[str, str]) -> None:
        for key in sorted(stored.keys() | wanted.keys()):
            if stored.get(key) != wanted.get(key):
                # Also for a new key: `early_suspensions.beside` may have added it meanwhile.
                self._session.execute(delete(Config).where(Config.section == section, Config.opt == key))
                if key in wanted:
                    self._session.execute(insert(Config).values(section=section, opt=key, value=wanted[key]))


def digest(texts: Iterable[str]) -> str:
    """Returns a short name for some texts."""
    return sha256(json.dumps(list(texts)).encode()).hexdigest()[:32]


def _key(kind: Kind, scope: str, name: str) -> str:
    """Returns the name of a misfit's row. A DID is too long for it, and MySQL ignores case."""
    return digest([kind, scope, _shortened(name)])


def _shortened(text: str) -> str:
    """Cuts a text until it can be stored."""
    while len(json.dumps(text)) > TEXT_CHARS_MAX - 300:  # the rest is for a scope
        text = text[: len(text) * 3 // 4] + CUT
    return text


def _read_misfit(text: str) -> Misfit:
    misfit = Misfit(**json.loads(text))
    return misfit._replace(kind=Kind(misfit.kind), code=Code(misfit.code))


def _written_misfits(misfits: dict[str, Misfit]) -> dict[str, str]:
    return {key: json.dumps(misfit._asdict()) for key, misfit in misfits.items()}


def _written_position(position: Position) -> str:
    values = dict(vars(position))
    del values["applied_ops"]
    values["reviewed_until"] = _written_did(position.reviewed_until)
    if (task := position.task) is not None:
        values["task"] = {
            **vars(task),
            "after": _written_did(task.after),
            "after_child": _written_did(task.after_child),
        }
    return json.dumps(values)


def _read_position(text: str) -> Position:
    values = json.loads(text)
    values.pop("has_warned", None)  # release 0.8.0 has stored it
    if (task := values["task"]) is not None:
        task["phase"] = Phase(task["phase"])
        task["after"], task["after_child"] = _read_did(task["after"]), _read_did(task.get("after_child"))
        values["task"] = Task(**task)
    values["reviewed_until"] = _read_did(values.get("reviewed_until"))
    return Position(**values)


def _written_did(did: Optional[Did]) -> Optional[list[str]]:
    return None if did is None else [did.scope, did.name]


def _read_did(parts: Optional[list[str]]) -> Optional[Did]:
    return None if parts is None else Did(*parts)
