"""Keeps the Rucio servers of a testbed busy with stock clients."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable, Sequence

from nsync.testbed.instance import client_environment
from nsync.testbed.layout import RucioInstance

START_S = 60
CLIENT = """
import json, sys, time
from rucio.client import Client
scope, name, seconds, until_failure = sys.argv[1], sys.argv[2], float(sys.argv[3]), sys.argv[4] == "until-failure"
client, calls, failures, end = Client(), 0, [], time.monotonic() + seconds
while time.monotonic() < end and not (until_failure and failures):
    dataset = f"{name}.{calls}"
    files = [{"scope": scope, "name": f"{dataset}.{n}", "bytes": 1, "adler32": "00000001"} for n in range(3)]
    for call in (
        lambda: client.add_dataset(scope, dataset),
        lambda: client.add_replicas(sys.argv[5], files),
        lambda: client.attach_dids(scope, dataset, files),
        lambda: client.close(scope, dataset),
    ):
        calls += 1
        try:
            call()
        except Exception as error:
            failures.append(str(error))
print(json.dumps({"calls": calls, "failures": failures}))
"""


def add_scope(instance: RucioInstance) -> None:
    """Adds the scope with the name of the instance, by the stock client."""
    program = f"from rucio.client import Client; Client().add_scope('root', {instance.name!r})"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=START_S, env=client_environment(instance))


def hammer(
    instances: Sequence[RucioInstance],
    seconds: float,
    until: str,
    rse: Callable[[RucioInstance], str] = lambda _: "DISK",
) -> tuple[int, list[str]]:
    """Runs two stock clients at each instance, all at the same time. Returns how many calls they
    made, and the texts of the errors."""
    clients = [
        subprocess.Popen(
            [sys.executable, "-c", CLIENT, instance.name, name, str(seconds), until, rse(instance)],
            stdout=subprocess.PIPE,
            text=True,
            env=client_environment(instance),
        )
        for instance in instances
        for name in ("one", "two")
    ]
    results = [json.loads(client.communicate(timeout=seconds + START_S)[0]) for client in clients]
    return sum(result["calls"] for result in results), [text for result in results for text in result["failures"]]
