"""Three processes share a map over HTTP, despite a bad network and restarts.

A receiver answers with its version, and the sender keeps sending what that version lacks. So
messages can be lost, repeated and reordered. Beyond loopback, authenticate the senders.
"""

import asyncio
import multiprocessing
import os
import random
import socket
import tempfile
import time
from contextlib import suppress
from pathlib import Path

from aiohttp import ClientError, ClientSession, ClientTimeout, web

from nsync.crdt import LWWMap, MissingChanges


def load(path):
    shared = LWWMap(name=path.name)
    with suppress(FileNotFoundError):
        shared.merge(path.read_bytes())
    return shared


def save(shared, path):
    with Path(f"{path}.new").open("wb") as file:
        file.write(shared.delta().to_bytes())
        file.flush()
        os.fsync(file.fileno())
    Path(file.name).replace(path)  # a crash leaves the old file or the new one


async def serve(shared, path, listener, peers):
    versions = {url: {} for url in peers}  # the last answer of each peer
    sending = set()  # asyncio does not keep its tasks alive

    async def receive(request):
        data, before = await request.read(), shared.version
        with suppress(MissingChanges):  # this copy has lost its file; the answer asks for the rest
            shared.merge(data)
        if shared.version != before:
            save(shared, path)
        return web.json_response(shared.version)

    async def send(session, url, data):
        await asyncio.sleep(random.uniform(0, 0.3))  # the bad network reorders messages
        with suppress(ClientError, asyncio.TimeoutError):  # the next round sends it again
            async with session.post(url, data=data, raise_for_status=True) as response:
                versions[url] = await response.json()

    app = web.Application(client_max_size=64 << 20)  # bytes; the whole map must fit
    app.router.add_post("/", receive)
    await (runner := web.AppRunner(app)).setup()
    await web.SockSite(runner, listener).start()
    async with ClientSession(timeout=ClientTimeout(total=10)) as session:
        while True:
            for url in peers:
                data = shared.delta(since=versions[url]).to_bytes()
                for _ in range(random.choice([0, 1, 2])):  # the bad network loses and repeats them
                    sending.add(task := asyncio.create_task(send(session, url, data)))
                    task.add_done_callback(sending.discard)
            await asyncio.sleep(0.1)


def member(path, listener, peers, fields):
    shared = load(path)
    if shared:
        print(f"{path.name} has restored {len(shared)} fields", flush=True)
    for field, value in fields.items():
        shared["run1", field] = value  # with a key for each field, concurrent edits all stay
    save(shared, path)
    asyncio.run(serve(shared, path, listener, peers))


def main(folder):
    listeners = {name: socket.create_server(("127.0.0.1", 0)) for name in ("cern", "fnal", "kek")}
    urls = {name: f"http://127.0.0.1:{listener.getsockname()[1]}/" for name, listener in listeners.items()}
    processes, expected = {}, {}

    def start(name, **fields):
        peers = [url for other, url in urls.items() if other != name]
        processes[name] = multiprocessing.Process(target=member, args=(folder / name, listeners[name], peers, fields))
        processes[name].start()
        expected.update({("run1", field): value for field, value in fields.items()})

    def kill(name):
        processes[name].kill()
        processes[name].join()

    def wait_for_all():
        while any(load(folder / name) != expected for name in processes):
            assert all(process.is_alive() for process in processes.values())
            time.sleep(0.1)
        print("all show:", *sorted(f"{field}={value}" for (_, field), value in expected.items()), flush=True)

    try:
        start("cern", title="Muons")
        start("fnal", year=2024)
        start("kek", licence="CC0")
        wait_for_all()
        kill("kek")
        start("kek", title="Dimuons")
        wait_for_all()
        kill("fnal")
        (folder / "fnal").unlink()  # it loses its disk too
        start("fnal", doi="10.1/x")
        wait_for_all()
    finally:
        for name in processes:
            kill(name)
            listeners[name].close()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        main(Path(directory))
