"""Makes the databases and bridges of a world."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple, Optional

import pytest
from sqlalchemy import event

from nsync.core.charter.charter import Charter
from nsync.core.charter.documents import key_entry
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.namespace import runs
from nsync.core.namespace.ops import Grant, encode_grant
from nsync.rucio_bridge.capture import triggers
from nsync.rucio_bridge.capture.polling import PollingSettings
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.rucio_bridge.outgoing import new_files
from nsync.signing import SigningKey, verify
from tests.support import fixed_keys
from tests.support.databases.instances import EXPRESSION, Instance
from tests.support.databases.prepared import Place, copied
from tests.support.histories.acts import HOME, OTHER, OTHER_SCOPE, PEER, SCOPE, SECOND, SHARED_SCOPE, parse
from tests.support.histories.worlds import World
from tests.support.programs.postgres import Server
from tests.support.scenarios.steps import add_tape

SECOND_SEED = bytes([77]) * 32
KEYS = {**fixed_keys.KEYS, SECOND: SigningKey(SECOND_SEED)}

_THRESHOLDS = [
    (module, name, getattr(module, name))  # read at import, before a fixture lowers it
    for module, name in ((new_files, "FILES_MIN"), (new_files, "COUNTED_FILES_MIN"), (runs, "STATEMENTS_MIN"))
]


class Template(NamedTuple):
    """An empty Rucio database to copy."""

    place: Place
    server: Optional[Server] = None


def template_for(world: World, request: pytest.FixtureRequest) -> Template:
    if world.is_on_postgresql:
        return Template(request.getfixturevalue("rucio_on_postgres"), request.getfixturevalue("postgres_server"))
    return Template(request.getfixturevalue("template_database"))


@contextmanager
def thresholds(is_bulk: bool) -> Iterator[None]:
    """Lets a single file take the paths for sheets and runs, or else sets the defaults."""
    with pytest.MonkeyPatch.context() as patch:
        for module, name, default in _THRESHOLDS:
            patch.setattr(module, name, 1 if is_bulk else default)
        yield


@contextmanager
def members(world: World, template: Template) -> Iterator[dict[str, Instance]]:
    """Yields the home, the other instances that act in `world`, and the peer."""
    names = [*sorted({parse(act).instance for act in world.all_acts}), PEER]
    charter = _charter_with_second_instance() if SECOND in names else fixed_keys.CHARTER
    with ExitStack() as opened:
        made = {}
        for name in names:
            folder = Path(opened.enter_context(tempfile.TemporaryDirectory()))
            listed_name = OTHER if name == SECOND else name  # it only names the directory of DISK
            instance = opened.enter_context(copied(template.server, template.place, folder, listed_name, []))
            instance.name = name
            instance.move_disk()
            if template.server is None:
                event.listen(instance.engine, "do_connect", _keep_statements_prepared)
                instance.engine.dispose()
            start_node(instance, world, charter)
            made[name] = instance
        _prepare_home(made[HOME], world)
        if OTHER in made:
            made[OTHER].add_scope(OTHER_SCOPE)
        yield made


def start_node(instance: Instance, world: World, charter: Charter) -> None:
    """Gives an instance a new bridge."""
    is_polled = world.is_polled and instance.name == HOME
    instance.bridge = Bridge(
        instance.engine,
        charter,
        charter.by_name(instance.name),
        KEYS[instance.name].sign,
        verify,
        EXPRESSION,
        polling=PollingSettings(0, 0) if is_polled else None,
        publish_max=world.files_max or 0,
    )
    if world.has_parts:
        instance.bridge.publisher.links_max = 1


def _prepare_home(home: Instance, world: World) -> None:
    home.add_scope(SCOPE)
    home.add_scope(SHARED_SCOPE)
    add_tape(home)
    if world.is_polled:
        triggers.install_live(home.engine, capturing=False)
    home.bridge.share([SHARED_SCOPE])
    if world.grant:
        grant = Grant(OTHER, SCOPE, "", tuple(sorted(world.grant)), None)
        home.bridge.publish_ops([encode_grant(grant)], home.now_ms)


def _keep_statements_prepared(_dialect: Any, _record: Any, _arguments: Any, options: dict[str, Any]) -> None:
    options["cached_statements"] = 5000


def _charter_with_second_instance() -> Charter:
    federation = fixed_keys.CHARTER.federation
    entries = [
        {"name": name, "url": f"https://{name}.example.org", "keys": [key_entry(federation, name, KEYS[name])]}
        for name in (HOME, SECOND)
    ]
    first = KnownDocuments.read(fixed_keys.charter_document(), verify)
    return fixed_keys.known([fixed_keys.manifest(federation, HOME, 2, entries)], first).charter()
