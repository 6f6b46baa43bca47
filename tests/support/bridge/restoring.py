"""Restores and copies the database of an instance, and changes its key."""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Union

import pytest

from nsync.core.charter.documents import key_entry
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.log.heads import Head
from nsync.signing import SigningKey, verify
from tests.support.databases.instances import Instance
from tests.support.databases.prepared import SHARED, copied, database_of
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.fixed_keys import CHARTER, KEYS, charter_document, known, manifest

NEXT_KEY = SigningKey(b"\x77" * 32)


def amended(*ends: Head, closes: bool = True, number: int = 2) -> str:
    """Returns the documents of the tests with a second manifest of cms.

    This manifest adds NEXT_KEY. It also revokes the present key at `ends`, unless `closes` is
    False.
    """
    federation = CHARTER.federation
    closed = {"ends": [[end.seq, end.hash.hex()] for end in ends]} if closes else {}
    used = [{**key_entry(federation, "cms", KEYS["cms"]), **closed}, key_entry(federation, "cms", NEXT_KEY)]
    second = manifest(federation, "cms", number, [{"name": "cms", "url": CHARTER.by_name("cms").url, "keys": used}])
    return known([second], KnownDocuments.read(charter_document(), verify)).text()


def adopt(instances: Sequence[Instance], text: str) -> None:
    """Gives these documents to all instances. An instance whose manifest has NEXT_KEY signs with it
    from then on."""
    for instance in instances:
        instance.bridge.adopt(text, instance.now_ms)
        anew = instance.bridge.charter.by_name(instance.name).with_key(NEXT_KEY.public)
        if anew is not None:
            instance.bridge.database.me, instance.bridge.publisher._sign = anew, NEXT_KEY.sign


class Machines:
    """Copies databases, and starts machines on the copies."""

    def __init__(self, request: pytest.FixtureRequest, directory: Path, opened: ExitStack) -> None:
        self._request, self._directory, self._opened = request, directory, opened
        self._count = 0

    def back_up(self, instance: Instance) -> Union[Path, str]:
        """Copies the database of `instance`. Returns the file, or the name of the PostgreSQL
        database."""
        self._count += 1
        if isinstance(instance, PostgresInstance):
            instance.engine.dispose()
            server = self._request.getfixturevalue("postgres_server")
            return database_of(self._opened.enter_context(server.database(template=instance.engine.url.database)))
        instance.checkpoint()
        return Path(shutil.copyfile(instance.path, self._directory / f"backup{self._count}.db"))

    def start(self, backup: Union[Path, str], like: Instance) -> Instance:
        """Starts another machine on a copy of `backup`, with the name and the clock of `like`."""
        self._count += 1
        directory = self._directory / str(self._count)
        directory.mkdir()
        server = None if isinstance(backup, Path) else self._request.getfixturevalue("postgres_server")
        made = self._opened.enter_context(copied(server, backup, directory, like.name, SHARED[like.name]))
        made.now_ms = like.now_ms
        return made


@pytest.fixture
def machines(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Machines]:
    with ExitStack() as opened:
        yield Machines(request, tmp_path, opened)
