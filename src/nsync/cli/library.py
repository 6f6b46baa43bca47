"""Gives the commands the modules that do their work, and imports each when it is first used.

Rucio reads its configuration at import, and `--help` must work without one. So a command writes
`library.membership.found(...)`, and imports those modules only for its type annotations.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

_MODULES = {
    "approval": "nsync.federation.approval",
    "conflicts": "nsync.curation.conflicts",
    "copy_list": "nsync.preservation.copies.report",
    "decisions": "nsync.curation.decisions",
    "did_report": "nsync.curation.did_report",
    "did_search": "nsync.curation.did_search",
    "doctor": "nsync.monitoring.doctor",
    "drift": "nsync.curation.drift",
    "grants": "nsync.federation.grants",
    "guests": "nsync.web.guests.manage",
    "installation": "nsync.federation.installation",
    "instance_setup": "nsync.federation.instance_setup",
    "holdings": "nsync.monitoring.holdings",
    "instances": "nsync.monitoring.instances",
    "key_rotation": "nsync.federation.key_rotation",
    "leaving": "nsync.federation.leaving",
    "letting_go": "nsync.preservation.letting_go.commands",
    "listings": "nsync.curation.listings",
    "mapping": "nsync.importing.records.mapping",
    "membership": "nsync.federation.membership",
    "mirrors": "nsync.preservation.mirrors.manage",
    "overview": "nsync.monitoring.overview",
    "peers": "nsync.monitoring.peers",
    "readers_setup": "nsync.federation.readers_setup",
    "record_import": "nsync.importing.records.record_import",
    "record_target": "nsync.importing.records.target",
    "remotes": "nsync.importing.remote.remotes",
    "retirement": "nsync.federation.retirement",
    "revocations": "nsync.federation.revocations",
    "root_keys": "nsync.federation.root_keys",
    "status": "nsync.monitoring.status",
    "stored": "nsync.federation.stored",
    "stranded": "nsync.preservation.copies.stranded",
    "unconfirmed": "nsync.preservation.unconfirmed",
    "verifying": "nsync.preservation.verify.run",
}

__all__ = [
    "approval",
    "conflicts",
    "copy_list",
    "decisions",
    "did_report",
    "did_search",
    "doctor",
    "drift",
    "grants",
    "guests",
    "holdings",
    "installation",
    "instance_setup",
    "instances",
    "key_rotation",
    "leaving",
    "letting_go",
    "listings",
    "mapping",
    "membership",
    "mirrors",
    "overview",
    "peers",
    "readers_setup",
    "record_import",
    "record_target",
    "remotes",
    "retirement",
    "revocations",
    "root_keys",
    "status",
    "stored",
    "stranded",
    "unconfirmed",
    "verifying",
]

if TYPE_CHECKING:
    from nsync.curation import conflicts, decisions, did_report, did_search, drift, listings
    from nsync.federation import (
        approval,
        grants,
        installation,
        instance_setup,
        key_rotation,
        leaving,
        membership,
        readers_setup,
        retirement,
        revocations,
        root_keys,
        stored,
    )
    from nsync.importing.records import mapping, record_import
    from nsync.importing.records import target as record_target
    from nsync.importing.remote import remotes
    from nsync.monitoring import doctor, holdings, instances, overview, peers, status
    from nsync.preservation import unconfirmed
    from nsync.preservation.copies import report as copy_list
    from nsync.preservation.copies import stranded
    from nsync.preservation.letting_go import commands as letting_go
    from nsync.preservation.mirrors import manage as mirrors
    from nsync.preservation.verify import run as verifying
    from nsync.web.guests import manage as guests
else:

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(name)
        return _imported(name)


def load(*names: str) -> None:
    """Imports modules now. Call it before threads use them: two threads that import the same
    package can get one of its modules half made."""
    for name in names:
        _imported(name)


def _imported(name: str) -> object:
    _serve_no_metrics()
    try:
        return import_module(_MODULES[name])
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
