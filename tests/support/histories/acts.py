"""Says what the words of a history mean, and does the acts of users with Rucio's own functions.

    reopen d1, attach d1 f2, run, cms: close d1

An act is done at the home, unless it begins with another instance. The first letter of a name is
its type: container, dataset, file or archive. `x1` is a container in a scope of cms, and a name
that ends with 9 is in a second scope of the home, which is always shared.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from rucio.common.types import InternalScope
from rucio.core import opendata, replica
from rucio.core.rse import get_rse_id
from rucio.db.sqla.constants import DIDType

from nsync.core.namespace.keys import Did
from tests.models.reference.bridge import DRAFT, LINK, OPEN, PUBLIC, REPLICA, STATE, VALUE, Fact, Facts, names
from tests.support.databases.instances import Instance
from tests.support.scenarios import daemons, user_actions

HOME, SECOND, OTHER, PEER = "atlas", "atlas-2", "cms", "belle2"
"""The home, a second instance of it, another member that acts, and one that only receives."""
SCOPE, SHARED_SCOPE, OTHER_SCOPE = "atlas.data", "atlas.shared", "cms"


class Act(NamedTuple):
    instance: str
    verb: str
    dids: tuple[Did, ...]


def parse(words: str) -> Act:
    instance, _, rest = words.rpartition(": ")
    verb, *objects = rest.split()
    return Act(instance or HOME, verb, tuple(Did(_scope_of(name), name) for name in objects))


def _scope_of(name: str) -> str:
    if name.startswith("x"):
        return OTHER_SCOPE
    return SHARED_SCOPE if name.endswith("9") else SCOPE


def value_of(field: str, did: Did) -> str:
    """Returns the value that users give to a field. It can be recognised in any statement."""
    return f"10.5072/{field}-of-{did.name}"


def is_possible(act: Act, rows: Facts) -> bool:
    """Tells whether an act of a user would change these rows. Rucio may still refuse it."""
    name, child = str(act.dids[0]), str(act.dids[-1])
    if not {name, child} <= names(rows):
        return act.verb == "create"
    is_open, is_linked = Fact(OPEN, name) in rows, Fact(LINK, name, child) in rows
    is_public, is_on_tape = name in names(rows, STATE, PUBLIC), Fact(REPLICA, name, "ATLAS_TAPE") in rows
    has_state = name in names(rows, STATE)
    fields = {fact.key for fact in rows if (fact.kind, fact.name) == (VALUE, name)}
    return {
        "create": False,
        "attach": not is_linked and (is_open or _is_file(act.dids[0])),
        "detach": is_linked,
        "put": not is_linked,
        "lose": Fact(REPLICA, name, f"{act.instance.upper()}_DISK") in rows,
        "reap": Fact(REPLICA, name, f"{act.instance.upper()}_DISK") in rows,
        "close": is_open,
        "reopen": not is_open,
        "publish": not is_public and not is_open,
        "suspend": is_public,
        "draft": not has_state,
        "undraft": name in names(rows, STATE, DRAFT),
        "set": "campaign" not in fields,
        "unset": "campaign" in fields,
        "set-json": "colour" not in fields,
        "unset-json": "colour" in fields,
        "document": has_state and "document" not in fields,
        "doi": has_state and "doi" not in fields,
        "tape": not is_on_tape,
        "untape": is_on_tape,
    }.get(act.verb, True)


def _is_file(did: Did) -> bool:
    return did.name.startswith(("f", "a"))


def _do(action: str, instance: Instance, did: Did, value: Any = None) -> None:
    """Does one of the actions of the long histories, without the steps that prepare it."""
    user_actions.ACTIONS[action][-1](instance, did, value)


def _create(instance: Instance, did: Did) -> None:
    if _is_file(did):
        _do("files", instance, did, 1)
    else:
        instance.add_did(*did.names, DIDType.DATASET if did.name.startswith("d") else DIDType.CONTAINER)


def _publish(instance: Instance, did: Did) -> None:
    if not instance.query("SELECT 1 FROM dids_opendata WHERE name = :name", name=did.name):
        _do("draft", instance, did)
    _do("public", instance, did)


def _undraft(instance: Instance, did: Did) -> None:
    with instance.session() as session:
        opendata.delete_opendata_did(scope=InternalScope(did.scope), name=did.name, session=session)


def _mirror(instance: Instance, did: Did) -> None:
    instance.add_rule(*did.names)
    user_actions.conveyor(instance)


def _put(instance: Instance, did: Did, child: Did) -> None:
    """Attaches, and leaves a closed collection closed."""
    is_closed = instance.query("SELECT 1 FROM dids WHERE name = :name AND NOT is_open", name=did.name)
    if is_closed:
        _do("reopen", instance, did)
    try:
        _do("attach", instance, did, child)
    finally:
        if is_closed:
            _do("close", instance, did)


def _expire(instance: Instance, did: Did) -> None:
    user_actions.ACTIONS["expire"][0](instance, did, None)
    daemons.undertaker(instance)
    if _is_file(did):  # the second round ends its lifetime
        daemons.undertaker(instance)


def _reap(instance: Instance, did: Did) -> None:
    with instance.session() as session:
        replica.set_tombstone(get_rse_id("DISK", session=session), InternalScope(did.scope), did.name, session=session)
    daemons.reaper(instance)


def _lose(instance: Instance, did: Did) -> None:
    daemons.declare_bad(instance, *did.names)
    daemons.necromancer(instance)


DAEMON_ACTS = {"expire": _expire, "reap": _reap, "lose": _lose}
"""The acts that end in a round of Rucio's own daemons."""
USER_ACTS: Mapping[str, Callable[..., None]] = {
    "create": _create,
    # A file goes with its last replica.
    "erase": lambda at, did: _do("unreplicate" if _is_file(did) else "delete", at, did),
    "attach": lambda at, did, child: _do("attach", at, did, child),
    "detach": lambda at, did, child: _do("detach", at, did, child),
    "close": lambda at, did: _do("close", at, did),
    "reopen": lambda at, did: _do("reopen", at, did),
    "publish": _publish,
    "suspend": lambda at, did: _do("suspended", at, did),
    "draft": lambda at, did: _do("draft", at, did),
    "undraft": _undraft,
    "set": lambda at, did: _do("meta", at, did, ("campaign", value_of("campaign", did))),
    "unset": lambda at, did: _do("meta", at, did, ("campaign", None)),
    "set-json": lambda at, did: _do("meta", at, did, ("colour", value_of("colour", did))),
    "unset-json": lambda at, did: _do("forget", at, did, "colour"),
    "document": lambda at, did: _do("document", at, did, {"title": value_of("document", did)}),
    "doi": lambda at, did: _do("doi", at, did, value_of("doi", did)),
    "tape": lambda at, did: _do("tape", at, did, 1),
    "untape": lambda at, did: _do("untape", at, did),
    "mirror": _mirror,
    "put": _put,
    **DAEMON_ACTS,
}
"""The acts of users. Those of operators and nodes are methods of the player."""
