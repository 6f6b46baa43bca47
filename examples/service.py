"""An aiohttp service that is a member of a federation, and lists its PUBLIC records over HTTP.

    python service.py FOLDER NAME PEER_URL HTTP_PORT [INVITATION]

Without an invitation it founds the federation. Ctrl-C and SIGTERM end it, also while it waits for
approval.
"""

import asyncio
import math
import signal
import sys

from aiohttp import web

from nsync import Namespace

RECORDS = web.AppKey("records", dict)


async def open_namespace(folder, name, url, invitation=None):
    me = {"name": name, "url": url, "scopes": [f"{name}."]}
    if invitation is None:
        return await asyncio.to_thread(Namespace.found, folder, **me)
    return await Namespace.join_async(folder, invitation, **me)


async def follow(namespace, records):
    """Keeps `records` equal to what is public. The first change lists all of it."""
    async for change in namespace.usable_changes(wait=math.inf, with_content=False):
        changed = await asyncio.to_thread(lambda change=change: list(change.dids("collection")))
        if change.read_all:
            records.clear()
        for did, entry in changed:
            if entry is not None and entry.opendata == "PUBLIC":  # not the datasets that only inherit that
                records[did] = {"doi": entry.doi, "origin": entry.origin}
            else:
                records.pop(did, None)


async def list_records(request):
    return web.json_response(request.app[RECORDS])


async def main(folder, name, url, port, invitation=None):
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    app = web.Application()
    app[RECORDS] = {}
    app.router.add_get("/records", list_records)
    runner = web.AppRunner(app)
    async with await open_namespace(folder, name, url, invitation) as namespace, namespace.gossip():
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", int(port)).start()
            await follow(namespace, app[RECORDS])  # an error here ends the service, so it never answers from old data
        finally:
            await runner.cleanup()


if __name__ == "__main__":
    try:
        asyncio.run(main(*sys.argv[1:]))
    except (KeyboardInterrupt, asyncio.CancelledError):
        print("stopped")
