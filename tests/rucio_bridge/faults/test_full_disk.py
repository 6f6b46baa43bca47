"""Tests that a full disk undoes a large changeset as a whole, and that it takes effect once there
is room.

On SQLite, the number of pages is limited (`max_page_count`). On PostgreSQL, the database lies on a
small file system of its own. Only root can make one. Without root the test is skipped, and the
report says so.
"""

from __future__ import annotations

import os
import sqlite3
import subprocess
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from pathlib import Path
from typing import Callable

import pytest
from sqlalchemy import make_url
from sqlalchemy.exc import DBAPIError

from nsync.rucio_bridge.outgoing import new_files
from tests.support.bridge.crash_jobs import transactions_done, work
from tests.support.databases.killed_processes import (
    DatabaseCopier,
    Job,
    KillableInstance,
    difference,
    everything,
    failpoint,
    observed,
)
from tests.support.programs.postgres import Server
from tests.support.stores.faults import disk_full

FILES = 200
ROOM = "256m"
FULL = "database or disk is full|No space left on device"

FullDisk = tuple[KillableInstance, KillableInstance, Callable[[], AbstractContextManager[None]]]
"""An instance, its twin on a disk with enough room, and a block in which the instance has no room
left."""


@pytest.fixture
def small(ground: DatabaseCopier, request: pytest.FixtureRequest) -> Iterator[FullDisk]:
    """Provides an instance whose disk can be full, and its twin."""
    source = ground.instance("belle2")
    source.join(["belle2"])
    source.add_scope("belle2")
    source.work()
    if source.engine.dialect.name == "sqlite":
        yield source, ground.instance("belle2", source), lambda: no_pages(source)
        return
    with on_small_disk(request.getfixturevalue("postgres_server"), source) as (instance, without_room):
        yield instance, source, without_room


@contextmanager
def no_pages(instance: KillableInstance) -> Iterator[None]:
    """Removes the free pages of a SQLite database, and lets it get no new ones within the block."""
    instance.engine.dispose()
    with closing(sqlite3.connect(instance.path)) as connection:
        connection.execute("VACUUM")
    with disk_full(instance.engine):
        yield


@contextmanager
def on_small_disk(
    server: Server, source: KillableInstance
) -> Iterator[tuple[KillableInstance, Callable[[], AbstractContextManager[None]]]]:
    """Copies `source` to a file system of its own. Yields the copy, and a block in which this file
    system has no free space."""
    disk = Path(server.plan.directory) / "small"
    disk.mkdir()
    owner = "" if server.plan.uid is None else f",uid={server.plan.uid},gid={server.plan.gid}"
    mounted = mount(disk, f"size={ROOM},mode=0700{owner}")
    if mounted.returncode:
        disk.rmdir()
        pytest.skip(f"not run: a small file system cannot be mounted here ({mounted.stderr.strip()})")
    source.engine.dispose()
    try:
        server.execute(f"CREATE TABLESPACE small LOCATION '{disk}'")
        server.execute(f"CREATE DATABASE small TEMPLATE {make_url(source.url).database} TABLESPACE small")
        instance = KillableInstance(server.url("small"), source.name)
        try:
            yield instance, lambda: shrunk(disk, server)
        finally:
            instance.engine.dispose()
            server.execute("DROP DATABASE small WITH (FORCE)")
            server.execute("DROP TABLESPACE small")
    finally:
        subprocess.run(["umount", "--lazy", str(disk)], check=True)
        disk.rmdir()


@contextmanager
def shrunk(disk: Path, server: Server) -> Iterator[None]:
    """Makes the file system as small as its content within the block."""
    server.execute("CHECKPOINT")
    found = os.statvfs(disk)
    assert mount(disk, f"remount,size={(found.f_blocks - found.f_bfree) * found.f_frsize}").returncode == 0
    try:
        yield
    finally:
        assert mount(disk, f"remount,size={ROOM}").returncode == 0


def mount(disk: Path, options: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["mount", "-t", "tmpfs", "-o", options, "tmpfs", str(disk)], capture_output=True, text=True)


def receive(instance: KillableInstance, frames: list[bytes]) -> None:
    assert instance.bridge.peer_log.receive(frames, "atlas").refusals == ()


@pytest.mark.long
def test_a_large_changeset_without_room(
    ground: DatabaseCopier, small: FullDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The disk is full when the changeset is published, when one is received, and when it is
    applied. It has a sheet, and single files: a sheet alone would fit into pages that are there."""
    monkeypatch.setattr(new_files, "FILES_MIN", FILES)
    survivor, twin, without_room = small
    atlas = ground.instance("atlas")
    atlas.join(["atlas"])
    for instance in (atlas, twin, survivor):
        instance.now_ms += 1000
        if instance is atlas:
            instance.add_scope("atlas")
        instance.publish_dataset(instance.name, "large", files=FILES)
        instance.publish_dataset(instance.name, "smaller", files=FILES - 1)
        instance.edit("UPDATE dids SET monotonic = true WHERE name LIKE 'smaller.%'")  # no sheet has a flag
    atlas.work()
    frames = atlas.frames()
    jobs: list[tuple[Job, list[list[bytes]]]] = [(work, []), (receive, [frames]), (work, [])]
    for job, arguments in jobs:
        done = observed(twin, job, *arguments)
        with without_room():
            with pytest.raises(DBAPIError, match=FULL):
                job(survivor, *arguments)
            assert transactions_done(done, survivor, failpoint("full")) == 0
        job(survivor, *arguments)
        assert not (found := difference(everything(survivor), everything(twin))), found
    assert survivor.log() == twin.log()
    assert len(survivor.query("SELECT name FROM dids WHERE scope = 'atlas'")) == 2 * FILES + 1
