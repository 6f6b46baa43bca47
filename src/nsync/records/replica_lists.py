"""Turns Rucio's lists of replicas into files as readers get them, at a client or at a server.

Rucio's list of a collection's replicas leaves out the files that have none. So the files are named
one by one, and for those without a readable replica it is asked again, in all states.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Optional

from more_itertools import chunked

from nsync.records.pfn import WEB_SCHEMES, XROOTD_SCHEMES

FILES_AT_ONCE = 1000
"""Limits the files of one request, as Rucio's schema does."""
SCHEMES = (
    *WEB_SCHEMES,
    *XROOTD_SCHEMES,
    *("file", "gsiftp", "srm", "srm+https", "storm", "scp", "rsync", "rclone", "magnet", "mock"),
)
"""The schemes that a list is asked for. They include all that Rucio's download asks for. Without
them, Rucio gives only the first protocol of each RSE, which a user may lack."""

_DAMAGED = {"BAD", "SUSPICIOUS", "TEMPORARY_UNAVAILABLE"}
"""The states of a replica that was declared bad. Other members show the last one."""

_Json = dict[str, Any]


class FileInRucio(NamedTuple):
    """Holds a line of Rucio's list of files, in less memory than its JSON."""

    scope: str
    name: str
    bytes: int
    adler32: Optional[str]

    @classmethod
    def of(cls, line: _Json) -> FileInRucio:
        """Reads a line."""
        return cls(line["scope"], line["name"], line["bytes"] or 0, line["adler32"])


class RsesInRucio(NamedTuple):
    """Says what Rucio's list of replicas does not tell about their RSEs."""

    me: Optional[str]
    """The name of the instance that is asked."""
    origins: Mapping[str, str]
    """The instance of each RSE of the others."""
    tapes: Collection[str]
    """The RSEs that Rucio's download client takes for tapes."""


class ReplicaLister:
    """Asks for replicas. `list_replicas` posts a body to Rucio's /replicas/list. A user at `site`
    reads its storage through the LAN."""

    def __init__(
        self, list_replicas: Callable[[_Json], Iterable[_Json]], rses: RsesInRucio, site: Optional[str]
    ) -> None:
        self._list_replicas = list_replicas
        self._rses = rses
        self._site = site

    def join(self, files: Sequence[FileInRucio]) -> Iterator[_Json]:
        """Yields each file with its replicas, in the form of the public routes. The replicas of the
        user's own instance come first."""
        for part in chunked((file._asdict() for file in files), FILES_AT_ONCE):
            available = self._ask(part, ignore_availability=False)
            readable = {did: self._best_first(line) for did, line in available.items()}
            # Only to learn why a file cannot be read.
            in_any_state = self._ask([file for file in part if not readable.get(_did(file))], all_states=True)
            for file in part:
                did = _did(file)
                line, full_line = available.get(did, {}), in_any_state.get(did, {})
                replicas = readable.get(did, [])
                problem = None if replicas else self._problem(line, full_line)
                yield {**file, "md5": line.get("md5") or full_line.get("md5"), "replicas": replicas, "problem": problem}

    def _ask(self, files: Sequence[_Json], **options: bool) -> dict[tuple[str, str], _Json]:
        if not files:
            return {}
        asked: _Json = {"dids": [{"scope": file["scope"], "name": file["name"]} for file in files]}
        asked["schemes"] = list(SCHEMES)
        asked.update({"ignore_availability": True, "all_states": False, "resolve_archives": True, **options})
        if self._site:
            asked["client_location"] = {"site": self._site}
        return {_did(file): file for file in self._list_replicas(asked)}

    def _best_first(self, file: _Json) -> list[_Json]:
        me, origins = self._rses.me, self._rses.origins
        on_disk = {
            pfn: replica
            for pfn, replica in file["pfns"].items()
            if replica["domain"] != "zip" and not self._is_tape(replica)
        }
        order = sorted(on_disk, key=lambda pfn: (on_disk[pfn]["rse"] in origins, on_disk[pfn]["priority"]))
        return [{"rse": (rse := on_disk[pfn]["rse"]), "instance": origins.get(rse, me), "pfn": pfn} for pfn in order]

    def _problem(self, available: _Json, in_any_state: _Json) -> str:
        """Returns why a file cannot be read, from its available replicas and from all."""
        if any(not self._is_tape(replica) for replica in available.get("pfns", {}).values()):
            return "archive"
        tapes = {replica["rse"] for replica in in_any_state.get("pfns", {}).values() if self._is_tape(replica)}
        tapes.update(self._rses.tapes)
        states = in_any_state.get("states", {})
        if any(state == "AVAILABLE" for rse, state in states.items() if rse not in tapes):
            return "storage-down"
        if any(state == "AVAILABLE" for state in states.values()):
            return "tape"
        return "damaged" if _DAMAGED.intersection(states.values()) else "no-replica"

    def _is_tape(self, replica: _Json) -> bool:
        return replica["type"] == "TAPE" or replica["rse"] in self._rses.tapes


def _did(file: _Json) -> tuple[str, str]:
    return file["scope"], file["name"]
