"""Gives the commands the modules that do their work, and imports each when it is first used.

Rucio reads its configuration at import, and `--help` must work without one. So a command writes
`library.membership.found(...)`, and imports those modules only for its type annotations.

To add a module, add it to `MODULES`, and its import for mypy. A test compares the two lists.
"""

# mypy: implicit-reexport
# ruff: noqa: F401

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from nsync.curation import (
        allowing,
        conflicts,
        decisions,
        deletion_texts,
        did_report,
        did_search,
        drift,
        listings,
        taking_back,
    )
    from nsync.federation import (
        approval,
        grants,
        installation,
        instance_setup,
        key_rotation,
        leaving,
        membership,
        redacting,
        retirement,
        revocations,
        root_keys,
        setup_options,
        stored,
    )
    from nsync.importing.records import mapping, record_import
    from nsync.importing.records import target as record_target
    from nsync.importing.remote import remotes
    from nsync.monitoring import doctor, holdings, instances, overview, peers, status
    from nsync.preservation import unconfirmed
    from nsync.preservation.copies import report as copy_list
    from nsync.preservation.copies import stranded
    from nsync.preservation.mirrors import manage as mirrors
    from nsync.preservation.releasing import commands as releasing
    from nsync.preservation.verify import verification as verifying
    from nsync.rucio_bridge.diagnosis import reasons
    from nsync.web.guests import manage as guests
else:

    def __getattr__(name: str) -> object:
        if name not in MODULES:
            raise AttributeError(name)
        return _imported(name)


MODULES = {
    "allowing": "nsync.curation.allowing",
    "conflicts": "nsync.curation.conflicts",
    "decisions": "nsync.curation.decisions",
    "deletion_texts": "nsync.curation.deletion_texts",
    "did_report": "nsync.curation.did_report",
    "did_search": "nsync.curation.did_search",
    "drift": "nsync.curation.drift",
    "listings": "nsync.curation.listings",
    "taking_back": "nsync.curation.taking_back",
    "approval": "nsync.federation.approval",
    "grants": "nsync.federation.grants",
    "installation": "nsync.federation.installation",
    "instance_setup": "nsync.federation.instance_setup",
    "key_rotation": "nsync.federation.key_rotation",
    "leaving": "nsync.federation.leaving",
    "membership": "nsync.federation.membership",
    "redacting": "nsync.federation.redacting",
    "retirement": "nsync.federation.retirement",
    "revocations": "nsync.federation.revocations",
    "root_keys": "nsync.federation.root_keys",
    "setup_options": "nsync.federation.setup_options",
    "stored": "nsync.federation.stored",
    "mapping": "nsync.importing.records.mapping",
    "record_import": "nsync.importing.records.record_import",
    "record_target": "nsync.importing.records.target",
    "remotes": "nsync.importing.remote.remotes",
    "doctor": "nsync.monitoring.doctor",
    "holdings": "nsync.monitoring.holdings",
    "instances": "nsync.monitoring.instances",
    "overview": "nsync.monitoring.overview",
    "peers": "nsync.monitoring.peers",
    "status": "nsync.monitoring.status",
    "unconfirmed": "nsync.preservation.unconfirmed",
    "copy_list": "nsync.preservation.copies.report",
    "stranded": "nsync.preservation.copies.stranded",
    "mirrors": "nsync.preservation.mirrors.manage",
    "releasing": "nsync.preservation.releasing.commands",
    "verifying": "nsync.preservation.verify.verification",
    "reasons": "nsync.rucio_bridge.diagnosis.reasons",
    "guests": "nsync.web.guests.manage",
}
"""The full name of each module, by the name under which commands use it."""


def load(*names: str) -> None:
    """Imports modules now. Call it before threads use them: two threads that import the same
    package can get one of its modules half made. Raises ConfigError while the database is down,
    before any module is begun, so it can be called again."""
    _serve_no_metrics()
    _require_database()
    for name in names:
        _imported(name)


def _imported(name: str) -> object:
    _serve_no_metrics()
    try:
        return import_module(MODULES[name])
    except Exception:
        _require_database()
        raise


def _require_database() -> None:
    """Raises ConfigError if the database cannot be opened. Some modules of Rucio read options from
    it while they are imported, and their errors do not name the cause."""
    from nsync.rucio_access.host.engine import any_engine

    any_engine()


def _serve_no_metrics() -> None:
    """Switches off Rucio's metrics server for a command that ends. Rucio starts it at the first
    import, on the port that the node uses."""
    from rucio.common.config import get_config

    if get_config().has_section("monitor"):
        get_config().set("monitor", "enable_metrics", "false")
