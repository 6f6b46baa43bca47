"""Three processes found a federation, gossip over TLS, write while they are cut off, and converge.

Each keeps its private keys in its own folder. All that it gets from another one is an invitation.
"""

import logging
import multiprocessing
import socket
import tempfile
import time
from pathlib import Path

from nsync import Namespace, attach, dataset, file, grant, set_metadata

NAMES, RUN = ("atlas", "cms", "dune"), "atlas.open:run1"


def peer(name, folder, invitations, together):
    logging.basicConfig(level=logging.ERROR)  # the partition would cause warnings
    with socket.create_server(("127.0.0.1", 0)) as free:
        me = {"name": name, "url": f"https://127.0.0.1:{free.getsockname()[1]}", "scopes": [f"{name}."]}
    if name == "atlas":
        namespace = Namespace.found(folder, **me)
    else:
        namespace = Namespace.join(folder, invitations.get(), **me, wait=60)

    with namespace:
        with namespace.gossip(interval=1) as gossip:
            invitations.put(namespace.invite())  # for the next one
            while len(gossip.sync()) < len(NAMES) - 1:
                vote(namespace)
            if name == "atlas":
                namespace.publish(dataset(RUN), [grant(other, "atlas.open", "write") for other in NAMES[1:]])
            for _ in namespace.changes(wait=60):  # it arrives by itself
                if RUN in namespace:
                    break
            together.wait()

        together.wait()  # nobody gossips now
        mine = f"{name}.open:{name}.root"
        namespace.publish(file(mine, size=1000), attach(RUN, mine), set_metadata(RUN, "checked_by", name))
        show("cut off", namespace)
        together.wait()

        with namespace.gossip() as gossip:
            together.wait()
            if errors := [report.error for report in gossip.sync() if report.error]:
                raise SystemExit(f"{name} may lack changes: {errors}")
            show("in the end", namespace)
            together.wait()


def vote(namespace):
    """Admits whoever asks. A real member first compares the root key in the text with its owner."""
    for proposal, _text in namespace.proposals().items():
        namespace.approve(proposal)
        break  # a new charter gives the other proposals new ids
    time.sleep(0.2)


def show(when, namespace):
    files = " ".join(sorted(did.name for did, _ in namespace.files(RUN)))
    checker = namespace[RUN].metadata["checked_by"]
    print(f"{when}, {namespace.instance} shows {files}, checked by {checker}\n", end="", flush=True)


if __name__ == "__main__":
    shared = multiprocessing.Queue(), multiprocessing.Barrier(len(NAMES), timeout=60)
    with tempfile.TemporaryDirectory() as folders:
        peers = [multiprocessing.Process(target=peer, args=(name, Path(folders, name), *shared)) for name in NAMES]
        for process in peers:
            process.start()
        for process in peers:
            process.join()
    raise SystemExit(any(process.exitcode for process in peers))
