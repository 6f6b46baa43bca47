"""Gives the commands the modules of `nsync.admin`, and imports each when it is first used.

Rucio reads its configuration at import, and `--help` must work without one. So a command writes
`library.membership.found(...)`, and imports those modules only for its type annotations.
"""

from __future__ import annotations

from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING

_PACKAGES = (
    "nsync.admin",
    "nsync.admin.copies",
    "nsync.admin.federation",
    "nsync.admin.importing.records",
    "nsync.admin.importing.remote",
    "nsync.admin.reports",
    "nsync.admin.verify",
)

__all__ = [
    "approval",
    "copy_list",
    "decisions",
    "did_report",
    "doctor",
    "drift",
    "grants",
    "guests",
    "installation",
    "instance_setup",
    "instances",
    "key_rotation",
    "leaving",
    "listings",
    "membership",
    "mirrors",
    "overview",
    "peers",
    "readers_setup",
    "record_import",
    "remotes",
    "revocations",
    "status",
    "stored",
    "unresolved",
    "verifying",
]

if TYPE_CHECKING:
    from nsync.admin import decisions, doctor, drift, grants, guests, installation, mirrors, peers, status
    from nsync.admin.copies import copy_list
    from nsync.admin.federation import (
        approval,
        instance_setup,
        key_rotation,
        leaving,
        membership,
        readers_setup,
        revocations,
        stored,
    )
    from nsync.admin.importing.records import record_import
    from nsync.admin.importing.remote import remotes
    from nsync.admin.reports import did_report, instances, listings, overview, unresolved
    from nsync.admin.verify import verifying
else:

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(name)
        _serve_no_metrics()
        try:
            return import_module(next(filter(find_spec, (f"{package}.{name}" for package in _PACKAGES))))
        except Exception:
            _require_database()
            raise


def _require_database() -> None:
    """Raises ConfigError if the database cannot be opened. Some modules of Rucio read options from
    it while they are imported, and their errors do not name the cause."""
    from nsync.rucio_bridge.host.engine import any_engine

    any_engine()


def _serve_no_metrics() -> None:
    """Switches off Rucio's metrics server for a command that ends. Rucio starts it at the first
    import, on the port that the node uses."""
    from rucio.common.config import get_config

    if get_config().has_section("monitor"):
        get_config().set("monitor", "enable_metrics", "false")
