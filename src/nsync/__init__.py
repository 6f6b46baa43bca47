"""Shares one OpenData namespace between independent Rucio instances.

    Namespace       reads the shared namespace, follows its changes, publishes in it, and gossips
    crdt            has the replicated set and map, in memory
    daemon          runs the node of a Rucio instance
    foreign         checks other members' data for a Rucio; it is imported as `nsync.foreign`
    dataset, …      make the statements that one can publish
    the others      are the types and errors that these hand out (docs/compatibility.md)

A name is imported when it is used first. So `import nsync` alone loads nothing else.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from nsync import crdt, daemon
    from nsync.core.catalogue.entries import DidEntry, RseEntry
    from nsync.core.catalogue.explain import Outcome, StatementLine
    from nsync.core.charter.charter import AuthorId, Charter, FederationId, Instance, InstanceKey, Organisation, Place
    from nsync.core.charter.documents import KeyHolder
    from nsync.core.charter.known_documents import trial_charter
    from nsync.core.log.heads import Head, Receipt, Refusal, RefusalCode, StoredSegment
    from nsync.core.namespace.fields import DidType, Identity, Inventory, OpenDataState, ReplicaState
    from nsync.core.namespace.names import (
        Assert,
        Attachment,
        Attribute,
        Constituent,
        Did,
        Fact,
        Key,
        Replica,
        Retract,
        Rse,
        Scope,
        Statement,
    )
    from nsync.core.namespace.ops import Grant, Revoke
    from nsync.core.namespace.storage import StorageProtocol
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
    from nsync.library.arguments import Name
    from nsync.library.changes import Change, ChangeStream
    from nsync.library.conflicts import Conflict, Explanation
    from nsync.library.gossiping import Gossiping
    from nsync.library.reading import DidDetails, FileReplica
    from nsync.library.recipes import Deferred
    from nsync.library.statements import (
        Said,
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

__version__ = "0.10.0.dev0"

_NAMES_IN = {
    "nsync.core.catalogue.entries": ("DidEntry", "RseEntry"),
    "nsync.core.catalogue.explain": ("Outcome", "StatementLine"),
    "nsync.core.charter.charter": (
        "AuthorId",
        "Charter",
        "FederationId",
        "Instance",
        "InstanceKey",
        "Organisation",
        "Place",
    ),
    "nsync.core.charter.documents": ("KeyHolder",),
    "nsync.core.charter.known_documents": ("trial_charter",),
    "nsync.core.log.heads": ("Head", "Receipt", "Refusal", "RefusalCode", "StoredSegment"),
    "nsync.core.namespace.fields": ("DidType", "Identity", "Inventory", "OpenDataState", "ReplicaState"),
    "nsync.core.namespace.names": (
        "Assert",
        "Attachment",
        "Attribute",
        "Constituent",
        "Did",
        "Fact",
        "Key",
        "Replica",
        "Retract",
        "Rse",
        "Scope",
        "Statement",
    ),
    "nsync.core.namespace.ops": ("Grant", "Revoke"),
    "nsync.core.namespace.storage": ("StorageProtocol",),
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
    "nsync.library.arguments": ("Name",),
    "nsync.library.changes": ("Change", "ChangeStream"),
    "nsync.library.conflicts": ("Conflict", "Explanation"),
    "nsync.library.gossiping": ("Gossiping",),
    "nsync.library.reading": ("DidDetails", "FileReplica"),
    "nsync.library.recipes": ("Deferred",),
    "nsync.library.statements": (
        "Said",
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
    "Attachment",
    "Attribute",
    "AuthorId",
    "Change",
    "ChangeStream",
    "Charter",
    "CharterChanged",
    "ConfigError",
    "Conflict",
    "Constituent",
    "DamagedSegment",
    "Deferred",
    "Did",
    "DidDetails",
    "DidEntry",
    "DidType",
    "Explanation",
    "Fact",
    "FederationId",
    "FileReplica",
    "Gossiping",
    "Grant",
    "Head",
    "Identity",
    "Instance",
    "InstanceKey",
    "Inventory",
    "Key",
    "KeyHolder",
    "Name",
    "Namespace",
    "NoEffect",
    "NoEffectWarning",
    "NotAuthorised",
    "NsyncError",
    "OpenDataState",
    "Organisation",
    "Outcome",
    "PeerLog",
    "Place",
    "Progress",
    "ProtocolError",
    "Receipt",
    "Refusal",
    "RefusalCode",
    "RejectedSegment",
    "Replica",
    "ReplicaState",
    "Retract",
    "Revoke",
    "Rse",
    "RseEntry",
    "Said",
    "Scope",
    "SigningKey",
    "Statement",
    "StatementLine",
    "StorageProtocol",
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


if not TYPE_CHECKING:  # a type checker would take any name for valid

    def __getattr__(name: str) -> Any:
        """Loads a name of `__all__` (PEP 562)."""
        if name in ("crdt", "daemon"):
            return import_module(f"nsync.{name}")
        if name not in _MODULE_OF:
            raise AttributeError(f"module 'nsync' has no attribute {name!r}")
        return getattr(import_module(_MODULE_OF[name]), name)


def __dir__() -> list[str]:
    return __all__
