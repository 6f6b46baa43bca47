"""Gives the commands the modules that do their work, and imports each when it is first used.

Rucio reads its configuration at import, and `--help` must work without one. So a command writes
`library.membership.found(...)`, and imports those modules only for its type annotations.

To add a module, add its import below. That is the only list: mypy follows it for the types, and at
run time `_module_paths` reads it from this file without executing it.
"""

# mypy: implicit-reexport
# ruff: noqa: F401

from __future__ import annotations

import ast
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from nsync.curation import (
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
        if name not in _module_paths():
            raise AttributeError(name)
        return _imported(name)


@cache
def _module_paths() -> dict[str, str]:
    """Returns the full name of each module that is imported under TYPE_CHECKING, by the name under
    which commands use it."""
    source = ast.parse(Path(__file__).read_bytes())
    (type_checking_block,) = (node for node in source.body if isinstance(node, ast.If))
    paths = {}
    for statement in type_checking_block.body:
        assert isinstance(statement, ast.ImportFrom), "the block has only 'from PACKAGE import MODULE'"
        for module in statement.names:
            paths[module.asname or module.name] = f"{statement.module}.{module.name}"
    return paths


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
        return import_module(_module_paths()[name])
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
