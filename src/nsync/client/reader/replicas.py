"""Joins a list of files with what Rucio knows of their replicas.

Rucio's list of a collection's replicas leaves out the files that have none. So the files are named
one by one, and for those without a readable replica it is asked again, in all states.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Optional

from rucio.common.exception import InvalidRSEExpression

from nsync.client.client import ORIGIN, NsyncClient, lines_of
from nsync.client.reader.shapes import Json, did_of
from nsync.rucio_bridge.host import release

FILES_AT_ONCE = 1000
"""Limits the files of one request, as Rucio's schema does."""

_SITE_VARIABLES = ("SITE_NAME", "ATLAS_SITE_NAME", "OSG_SITE_NAME")
"""Holds where Rucio's client looks for its site, whose storage it reads through the LAN."""
_DAMAGED = {"BAD", "SUSPICIOUS", "TEMPORARY_UNAVAILABLE"}
"""Holds the states of a replica that was declared bad. Other members show the last one."""


class ReplicaLister:
    """Asks for replicas, and remembers which RSEs are tapes and whose they are."""

    def __init__(self, client: NsyncClient) -> None:
        self._client = client

    def join(self, files: Sequence[tuple[str, str, int, Optional[str]]]) -> Iterator[Json]:
        """Yields each file, given by scope, name, size and adler32, in the form of the public
        routes. The replicas of the user's own instance come first."""
        for start in range(0, len(files), FILES_AT_ONCE):
            batch = files[start : start + FILES_AT_ONCE]
            part = [dict(zip(("scope", "name", "bytes", "adler32"), row)) for row in batch]
            readable = self._ask(part, ignore_availability=False)
            replicas = {did: self._best_first(file) for did, file in readable.items()}
            known = self._ask([file for file in part if not replicas.get(did_of(file))], all_states=True)
            for file in part:
                said, its = readable.get(did_of(file), {}), replicas.get(did_of(file), [])
                problem = None if its else self._problem(said, known.get(did_of(file), {}))
                md5 = said.get("md5") or known.get(did_of(file), {}).get("md5")
                yield {**file, "md5": md5, "replicas": its, "problem": problem}

    def _ask(self, files: Sequence[Json], **options: bool) -> dict[str, Json]:
        if not files:
            return {}
        asked: Json = {"dids": [{"scope": file["scope"], "name": file["name"]} for file in files]}
        asked.update({"ignore_availability": True, "all_states": False, "resolve_archives": True, **options})
        if site := next(filter(None, map(os.environ.get, _SITE_VARIABLES)), None):
            asked["client_location"] = {"site": site}
        url, post = f"{self._client.host}/replicas/list", release.http_method("POST")
        answer = self._client._checked(self._client._send_request(url, data=json.dumps(asked), **post))
        return {did_of(file): file for file in lines_of(answer)}

    def _best_first(self, file: Json) -> list[Json]:
        me, origins = self._origins
        on_disk = {
            pfn: replica
            for pfn, replica in file["pfns"].items()
            if replica["domain"] != "zip" and not self._is_tape(replica)
        }
        order = sorted(on_disk, key=lambda pfn: (on_disk[pfn]["rse"] in origins, on_disk[pfn]["priority"]))
        return [{"rse": (rse := on_disk[pfn]["rse"]), "instance": origins.get(rse, me), "pfn": pfn} for pfn in order]

    def _problem(self, readable: Json, known: Json) -> str:
        """Returns why a file cannot be read, from its available replicas and from all."""
        if any(not self._is_tape(replica) for replica in readable.get("pfns", {}).values()):
            return "archive"
        tapes = {replica["rse"] for replica in known.get("pfns", {}).values() if self._is_tape(replica)} | self._tapes
        states = known.get("states", {})
        if any(state == "AVAILABLE" for rse, state in states.items() if rse not in tapes):
            return "storage-down"
        if any(state == "AVAILABLE" for state in states.values()):
            return "tape"
        return "damaged" if _DAMAGED.intersection(states.values()) else "no-replica"

    def _is_tape(self, replica: Json) -> bool:
        return replica["type"] == "TAPE" or replica["rse"] in self._tapes

    @cached_property
    def _tapes(self) -> set[str]:
        """Returns the RSEs that Rucio's download client takes for tapes."""
        return set(self._rses("istape=true"))

    @cached_property
    def _origins(self) -> tuple[Optional[str], dict[str, str]]:
        """Returns the name of the user's instance, and the instance of each RSE of the others."""
        names = {instance["name"]: instance["me"] for instance in self._client.list_instances()}
        origins = {rse: name for name, is_me in names.items() if not is_me for rse in self._rses(f"{ORIGIN}={name}")}
        return next((name for name, is_me in names.items() if is_me), None), origins

    def _rses(self, expression: str) -> list[str]:
        with suppress(InvalidRSEExpression):  # there are none
            answer = self._client._read(f"{self._client.host}/rses/", {"expression": expression})
            return [rse["rse"] for rse in lines_of(answer)]
        return []
