"""Shares one OpenData namespace between independent Rucio instances.

    Namespace       reads the shared namespace, follows its changes, publishes in it, and gossips
    crdt            has the replicated set and map, in memory
    daemon          runs the node of a Rucio instance
    dataset, …      make the statements that one can publish
    the others      are the types and errors that these hand out (docs/compatibility.md)

A name is imported when it is used first. So `import nsync` alone loads nothing else.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from nsync import crdt, daemon
    from nsync.core.catalogue.entries import Conflict, DidEntry, RseEntry
    from nsync.core.catalogue.explain import Explanation
    from nsync.core.charter.charter import Charter
    from nsync.core.charter.known_documents import trial_charter
    from nsync.core.log.heads import Head, Receipt, StoredSegment
    from nsync.core.namespace.keys import Did, Identity, Key, Rse
    from nsync.core.namespace.ops import Assert, Grant, Retract
    from nsync.errors import (
        CharterChanged,
        ConfigError,
        DamagedSegment,
        NoEffect,
        NoEffectWarning,
        NotAuthorised,
        NsyncError,
        ProtocolError,
        RejectedSegment,
        TransportError,
    )
    from nsync.library.changes import Change
    from nsync.library.gossiping import Gossiping
    from nsync.library.reading import FileReplica
    from nsync.library.statements import (
        attach,
        close,
        container,
        dataset,
        delete_metadata,
        detach,
        file,
        grant,
        opendata,
        remove,
        remove_replica,
        remove_rse,
        reopen,
        replica,
        replica_state,
        revoke,
        rse,
        set_metadata,
    )
    from nsync.namespace import Namespace
    from nsync.signing import SigningKey
    from nsync.store.logs.progress import Progress
    from nsync.store.peer_log import PeerLog

__version__ = "0.5.0.dev0"

_NAMES_IN = {
    "nsync.core.catalogue.entries": ("Conflict", "DidEntry", "RseEntry"),
    "nsync.core.catalogue.explain": ("Explanation",),
    "nsync.core.charter.charter": ("Charter",),
    "nsync.core.charter.known_documents": ("trial_charter",),
    "nsync.core.log.heads": ("Head", "Receipt", "StoredSegment"),
    "nsync.core.namespace.keys": ("Did", "Identity", "Key", "Rse"),
    "nsync.core.namespace.ops": ("Assert", "Grant", "Retract"),
    "nsync.errors": (
        "CharterChanged",
        "ConfigError",
        "DamagedSegment",
        "NoEffect",
        "NoEffectWarning",
        "NotAuthorised",
        "NsyncError",
        "ProtocolError",
        "RejectedSegment",
        "TransportError",
    ),
    "nsync.library.changes": ("Change",),
    "nsync.library.gossiping": ("Gossiping",),
    "nsync.library.reading": ("FileReplica",),
    "nsync.library.statements": (
        "attach",
        "close",
        "container",
        "dataset",
        "delete_metadata",
        "detach",
        "file",
        "grant",
        "opendata",
        "remove",
        "remove_replica",
        "remove_rse",
        "reopen",
        "replica",
        "replica_state",
        "revoke",
        "rse",
        "set_metadata",
    ),
    "nsync.namespace": ("Namespace",),
    "nsync.signing": ("SigningKey",),
    "nsync.store.logs.progress": ("Progress",),
    "nsync.store.peer_log": ("PeerLog",),
}
_MODULE_OF = {name: module for module, names in _NAMES_IN.items() for name in names}

__all__ = [
    "Assert",
    "Change",
    "Charter",
    "CharterChanged",
    "ConfigError",
    "Conflict",
    "DamagedSegment",
    "Did",
    "DidEntry",
    "Explanation",
    "FileReplica",
    "Gossiping",
    "Grant",
    "Head",
    "Identity",
    "Key",
    "Namespace",
    "NoEffect",
    "NoEffectWarning",
    "NotAuthorised",
    "NsyncError",
    "PeerLog",
    "Progress",
    "ProtocolError",
    "Receipt",
    "RejectedSegment",
    "Retract",
    "Rse",
    "RseEntry",
    "SigningKey",
    "StoredSegment",
    "TransportError",
    "__version__",
    "attach",
    "close",
    "container",
    "crdt",
    "daemon",
    "dataset",
    "delete_metadata",
    "detach",
    "file",
    "grant",
    "opendata",
    "remove",
    "remove_replica",
    "remove_rse",
    "reopen",
    "replica",
    "replica_state",
    "revoke",
    "rse",
    "set_metadata",
    "trial_charter",
]


def __getattr__(name: str) -> Any:
    """Loads a name of `__all__` (PEP 562)."""
    if name in ("crdt", "daemon"):
        return import_module(f"nsync.{name}")
    if name not in _MODULE_OF:
        raise AttributeError(f"module 'nsync' has no attribute {name!r}")
    return getattr(import_module(_MODULE_OF[name]), name)


def __dir__() -> list[str]:
    return __all__
