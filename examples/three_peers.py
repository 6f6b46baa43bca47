"""Three processes gossip over HTTP, are cut off, change the same dataset, and converge."""

import multiprocessing
import socket

from nsync import Namespace, SigningKey, attach, dataset, file, grant, set_metadata, trial_charter

NAMES, RUN = ("atlas", "cms", "dune"), "atlas.open:run1"


def peer(name, seeds, urls, together):
    keys = {owner: SigningKey(seed) for owner, seed in seeds.items()}
    with Namespace.open("sqlite://", trial_charter(keys, urls), keys[name]) as namespace:

        def show(when):
            files = sorted(did.name for did, _ in namespace.content(RUN))
            print(f"{when}, {name} shows {files} {namespace[RUN].metadata}\n", end="", flush=True)

        with namespace.gossip():
            if name == "atlas":
                namespace.publish(dataset(RUN), [grant(other, "atlas.open", "write") for other in NAMES[1:]])
            for _ in namespace.changes(wait=60):  # it arrives by itself
                if RUN in namespace:
                    break
            together.wait()

        together.wait()  # nobody gossips now
        mine = f"{name}.open:{name}.root"
        namespace.publish(file(mine, size=1000), attach(RUN, mine), set_metadata(RUN, "checked_by", name))
        show("cut off")
        together.wait()

        with namespace.gossip() as gossip:
            together.wait()
            gossip.sync()
            show("in the end")
            together.wait()


def free_url():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"http://127.0.0.1:{listener.getsockname()[1]}"


if __name__ == "__main__":
    seeds, urls = {name: SigningKey.generate().seed for name in NAMES}, {name: free_url() for name in NAMES}
    together = multiprocessing.Barrier(len(NAMES), timeout=60)
    peers = [multiprocessing.Process(target=peer, args=(name, seeds, urls, together)) for name in NAMES]
    for process in peers:
        process.start()
    for process in peers:
        process.join()
    raise SystemExit(any(process.exitcode for process in peers))
