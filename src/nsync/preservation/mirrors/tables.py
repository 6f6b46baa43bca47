"""Stores the mirrors of this instance, and what each does with each of its datasets."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable
from typing import Any, NamedTuple, Optional

from rucio.db.sqla import models
from sqlalchemy import ColumnElement, Connection, Row, bindparam, delete, insert, select, update
from sqlalchemy.dialects import postgresql, sqlite

from nsync.core.namespace.keys import Did
from nsync.errors import some_of
from nsync.store import schema

WANTED, RULED, LEFT_OUT, DELETED = "wanted", "ruled", "left-out", "deleted"

NO_QUOTA, REFUSED = "no-quota", "refused"
"""The `cause` of a WANTED dataset whose rule was refused: for lack of quota, or otherwise."""
WAS_NOT_PUBLIC = "not-public"
"""The `cause` of a RULED dataset from when it stops being public until it is public again. A rule
that ends meanwhile does so because of the home, and is no decision against the dataset."""
OLD = "@old"
"""Marks the name of a mirror that a move has left behind. No other name can have it."""
AT_ONCE_FILES_MAX = 20
"""Up to how many files a rule gets its locks at once. Rucio's judge-injector makes those of a
larger one, so that nsync does not hold its write lock meanwhile: a file takes 3 ms."""
ACTIVITY = "User Subscriptions"
"""Rucio's default activity. Release 38 does not substitute it for None."""

RULES = models.ReplicationRule.__table__
LOCKS = models.ReplicaLock.__table__
MIRRORED = schema.mirrored.c
_MIRROR = schema.mirror.c


class MirrorChoice(NamedTuple):
    """Says which public data a mirror is for. A dataset must meet all that is given."""

    dids: tuple[Did, ...] = ()
    organisation: Optional[str] = None
    scope: Optional[str] = None
    filter: Optional[str] = None

    def __str__(self) -> str:
        whose = f"scope {self.scope}" if self.scope else self.organisation
        if self.dids:
            text = some_of([str(did) for did in self.dids])
            if whose:
                text += f" in {whose}"
        else:
            text = f"the public data of {whose or 'all others'}"
        if self.filter:
            text += f" with {self.filter}"
        return text


class Mirror(NamedTuple):
    """What the operator has asked for."""

    name: str
    choice: MirrorChoice
    rse_expression: str
    account: str = "root"
    activity: Optional[str] = None
    budget: Optional[int] = None
    """The limit in bytes; None for no limit."""
    is_rare_first: bool = False
    is_ending: bool = False
    """Tells whether its removal has begun. It then gets no more rules."""
    revision: int = 0
    """Counts the plans that were stored; 0 if the mirror is not stored yet."""

    @property
    def is_left_behind(self) -> bool:
        """Tells whether it only has the rules from before a move."""
        return OLD in self.name

    @property
    def comment(self) -> str:
        """Returns the comment of its rules."""
        return f"nsync mirror {self.name.partition(OLD)[0]}"


class MirroredDataset(NamedTuple):
    """Says what a mirror does with one dataset."""

    did: Did
    state: str
    files: int
    bytes: int
    shared_files: int = 0
    shared_bytes: int = 0
    """How much of it another dataset of the mirror pays for."""
    rule_id: Optional[str] = None
    is_made_locked: bool = False
    """Tells whether Rucio locked the rule when it was made, as it does for tape."""
    why: str = ""
    """Why a rule that is WANTED was refused; empty until it was tried."""
    cause: str = ""
    """NO_QUOTA, REFUSED, WAS_NOT_PUBLIC or empty. Programs compare this, and people read `why`."""

    def refused(self, why: str, cause: str = REFUSED) -> MirroredDataset:
        """Returns the row of a dataset that has got no rule."""
        return self._replace(why=why, cause=cause)

    def without_cause(self) -> MirroredDataset:
        """Returns the row without its `cause` and its `why`."""
        return self._replace(why="", cause="")

    @property
    def is_taken(self) -> bool:
        """Tells whether it counts against the budget."""
        return self.state in (WANTED, RULED)

    @property
    def cost(self) -> int:
        """Returns the bytes that it adds to the mirror."""
        return self.bytes - self.shared_bytes


class MirrorProblem(NamedTuple):
    """Says what an operator should know of a mirror. Programs compare the code."""

    code: str
    text: str
    fix: str
    is_note: bool = False
    """Tells whether the operator may want it so."""
    names_list: bool = False
    """Tells whether `fix` refers to `nsync mirror list`."""


def rule_options(mirror: Mirror, row: MirroredDataset) -> dict[str, Any]:
    """Returns the options of a dataset's rule. It names all, since a site's policy may read any."""
    return {
        "copies": 1,
        "grouping": "DATASET",
        "activity": mirror.activity or ACTIVITY,
        "comment": mirror.comment,
        "asynchronous": row.files > AT_ONCE_FILES_MAX,
        "priority": 3,
        **dict.fromkeys(("locked", "ask_approval", "purge_replicas", "ignore_availability", "split_container"), False),
        **dict.fromkeys(("lifetime", "weight", "subscription_id", "source_replica_expression"), None),
        **dict.fromkeys(("notify", "delay_injection", "meta"), None),
    }


# ---- mirrors


def mirrors(connection: Connection) -> dict[str, Mirror]:
    """Returns all mirrors by name."""
    return {row.name: _mirror(row) for row in connection.execute(select(schema.mirror).order_by(_MIRROR.name))}


def is_at_work(connection: Connection, mirror: Mirror) -> bool:
    """Tells whether a mirror exists, has not moved, and is not being removed."""
    is_same = (_MIRROR.name == mirror.name) & (_MIRROR.rse_expression == mirror.rse_expression)
    return connection.execute(select(_MIRROR.is_ending).where(is_same)).scalar() is False


def save(connection: Connection, mirror: Mirror) -> bool:
    """Stores the next revision of a mirror. Returns False if somebody else has done so before."""
    choice = mirror.choice._asdict() | {"dids": [(did.scope, did.name) for did in mirror.choice.dids]}
    values = mirror._asdict() | {"choice": json.dumps(choice), "revision": mirror.revision + 1}
    if mirror.revision:
        is_same = (_MIRROR.name == mirror.name) & (_MIRROR.revision == mirror.revision)
        return bool(connection.execute(update(schema.mirror).where(is_same).values(values)).rowcount)
    is_new = mirror.name not in mirrors(connection)
    if is_new:
        connection.execute(insert(schema.mirror).values(values))
    return is_new


def forget(connection: Connection, name: str) -> None:
    """Deletes a mirror with the rows of its datasets."""
    connection.execute(delete(schema.mirrored).where(MIRRORED.mirror == name))
    connection.execute(delete(schema.mirror).where(_MIRROR.name == name))


# ---- their datasets


def datasets(
    connection: Connection, name: str, *where: ColumnElement[bool], most: Optional[int] = None
) -> list[MirroredDataset]:
    """Returns datasets of a mirror, by name."""
    query = select(schema.mirrored).where(MIRRORED.mirror == name, *where).order_by(MIRRORED.scope, MIRRORED.name)
    return list(map(_dataset, connection.execute(query.limit(most))))


def is_row(did: Did) -> ColumnElement[bool]:
    """Returns the condition for the rows of one dataset."""
    return (MIRRORED.scope == did.scope) & (MIRRORED.name == did.name)


def replace(
    connection: Connection, name: str, old: Collection[MirroredDataset], new: Iterable[MirroredDataset]
) -> None:
    """Replaces rows. One that has got another state since it was read stays as it is."""
    if old:
        is_same = (MIRRORED[column] == bindparam(column) for column in ("scope", "name", "state"))
        keys = [{"scope": row.did.scope, "name": row.did.name, "state": row.state} for row in old]
        connection.execute(delete(schema.mirrored).where(MIRRORED.mirror == name, *is_same), keys)
    if rows := [_columns(name, dataset) for dataset in new]:
        dialect = postgresql if connection.dialect.name == "postgresql" else sqlite
        connection.execute(dialect.insert(schema.mirrored).on_conflict_do_nothing(), rows)


# ---- rows, whose columns have the names of the fields


def _mirror(row: Row[Any]) -> Mirror:
    columns = row._asdict()
    choice = json.loads(columns.pop("choice"))
    dids = tuple(Did(scope, name) for scope, name in choice.pop("dids"))
    return Mirror(choice=MirrorChoice(dids, **choice), **columns)


def _dataset(row: Row[Any]) -> MirroredDataset:
    columns = row._asdict()
    del columns["mirror"]
    did = Did(columns.pop("scope"), columns.pop("name"))
    return MirroredDataset(did, **columns)


def _columns(mirror_name: str, dataset: MirroredDataset) -> dict[str, Any]:
    columns = dataset._asdict()
    did = columns.pop("did")
    return {"mirror": mirror_name, "scope": did.scope, "name": did.name, **columns}
