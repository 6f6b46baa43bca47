"""Runs a testbed that lives as long as a block of this program.

Its programs and their configuration are those of `nsync testbed up`, but they are forked from warm
processes. A testbed that people work in has ordinary processes instead: `ps` names them, and one
that is started again has the code and the options of that moment.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import cast

from nsync.testbed import fork_server
from nsync.testbed.instance import server_environment
from nsync.testbed.layout import RucioInstance
from nsync.testbed.process import Child
from nsync.testbed.supervisor import POLL_S, Supervisor


class WarmSupervisor(Supervisor):
    """Forks the processes of a testbed from warm ones."""

    def _spawn(self, role: str, instance: RucioInstance, arguments: list[str]) -> Child:
        log = instance.log(role)
        with log.open("ab") as output:
            process = fork_server.WarmProcess([sys.executable, *arguments], self._environment(instance), output, output)
        child = Child(instance.name, role, log, cast("subprocess.Popen[bytes]", process), process.id)
        self._children.append(child)
        return child

    def _environment(self, instance: RucioInstance) -> Mapping[str, str]:
        return server_environment(instance)


@contextmanager
def running(supervisor: Supervisor) -> Iterator[None]:
    """Runs a testbed in a thread. The block begins when it is ready. Raises StartFailed."""
    ended = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        life = pool.submit(asyncio.run, _live(supervisor, ended))
        try:
            while not supervisor.ready.wait(POLL_S):
                if life.done():
                    life.result()
            yield
        finally:
            ended.set()
            life.result()


async def _live(supervisor: Supervisor, ended: threading.Event) -> None:
    life = asyncio.create_task(supervisor.live())
    life.add_done_callback(lambda _: ended.set())
    await asyncio.to_thread(ended.wait)
    life.cancel()
    with suppress(asyncio.CancelledError):
        await life
