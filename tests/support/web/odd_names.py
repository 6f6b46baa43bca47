"""Provides DIDs whose names a path of a URL easily changes, and asks about them as users do.

Run as a program, it asks with the configuration of its environment, and prints what came back.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

NAMES = (
    "a",
    "a/b",
    "/a/b",
    "a//b",
    "a/b/",
    "//a",
    "/Muon/Run2018D-v1/RAW#1f",
    "a+b",
    "a%b",
    "a%2Fb",
    "a%41",
    "a?b=c&d",
    "a:b",
    "été",
    "a/files",
    "a/meta",
    "a/dids",
    "a/status",
    "a/parents",
    "a/dids/history",
    "dids/search",
    "files",
    "guid",
)
"""Each is a dataset with one file. What one of them is misread as is mostly there too."""


def file_of(name: str) -> str:
    return f"f{NAMES.index(name)}"


def fill(instance: Any, scope: str) -> None:
    """Makes the DIDs in an `Instance` of the tests."""
    instance.add_files(scope, [file_of(name) for name in NAMES])
    for name in NAMES:
        instance.add_did(scope, name)
        instance.attach(scope, name, [(scope, file_of(name))])


def right(name: str) -> dict[str, Any]:
    """Returns the names that each verb of a client must give."""
    files = {verb: [file_of(name)] for verb in ("list_content", "list_files", "list_replicas")}
    return {"get_did": [name], "get_metadata": [name], **files}


def answers(ask: Callable[[str, str], Any], names: Iterable[str] = NAMES) -> dict[str, dict[str, Any]]:
    """Returns what `ask` gives for each verb and name: the names in the answer, or the error."""
    from rucio.common.exception import RucioException

    def answer(verb: str, name: str) -> Any:
        try:
            found = ask(verb, name)
            named = [one["name"] for one in ([found] if isinstance(found, dict) else found)]
        except RucioException as error:
            return str(error)
        return "; ".join(getattr(found, "problems", {}).values()) or named

    return {name: {verb: answer(verb, name) for verb in right(name)} for name in names}


def wrong(found: Mapping[str, Mapping[str, Any]]) -> dict[tuple[str, str], Any]:
    """Returns those of `answers` that are not right."""
    return {(name, verb): said for name in found for verb, said in found[name].items() if said != right(name)[verb]}


def by_stock_client(scope: str) -> Callable[[str, str], Any]:
    from rucio.client import Client

    client = Client()

    def ask(verb: str, name: str) -> Any:
        if verb == "list_replicas":
            return client.list_replicas([{"scope": scope, "name": name}])
        return getattr(client, verb)(scope, name)

    return ask


def by_nsync(scope: str, instance: str = "") -> Callable[[str, str], Any]:
    from nsync.client import NsyncClient

    client = NsyncClient()
    return lambda verb, name: getattr(client, verb)(scope, name, instance or None)


def asked(environment: Mapping[str, str], client: str, *arguments: str) -> dict[tuple[str, str], Any]:
    """Returns the wrong answers that `by_stock_client` or `by_nsync` gets in another process."""
    command = [sys.executable, "-m", __name__, client, *arguments]
    done = subprocess.run(command, env=environment, cwd=Path(__file__).parents[3], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return wrong(json.loads(done.stdout))


if __name__ == "__main__":
    print(json.dumps(answers(globals()[sys.argv[1]](*sys.argv[2:]))))
