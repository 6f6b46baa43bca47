"""Generates records with awkward hosts, paths and pages, and judges their import by the source.

The servers of a source tell apart all that a real one may: an encoded slash from a slash, and, on
the web, one slash from two. The oracle reads the records, and asks Rucio's own functions.
"""

from __future__ import annotations

import hashlib
import json
import re
import zlib
from collections.abc import Iterable, Sequence
from pathlib import Path
from random import Random
from typing import Any, NamedTuple
from urllib.parse import unquote, urlsplit

from rucio.common.exception import DataIdentifierNotFound
from rucio.common.types import InternalScope
from rucio.core import did, opendata, replica, rse

from tests.support.databases.instances import Instance
from tests.support.scenarios.daemons import as_rucio

SERVERS = (
    *("root://a-b.{}/", "root://a.b.{}/", "root://A.B.{}:1094/", "root://a.b.{}:1095/", "http://a.b.{}"),
    *("http://a_b.{}", "root://disk.{}/", "http://disk.{}", "root://peer.{}/"),
)
"""Most of these give an RSE the same name. `disk` has storage of the home, and `peer` of its peer.
None is https, since an import asks such a server about its folder."""
PATHS = (
    *("data/t.csv", "data/t.csv", "data/t.csv", "data/open/t.csv", "data/site/t.csv", "data/site2/t.csv", "t.csv"),
    *("data//t.csv", "/data/t.csv", "data/a%2Fb", "data/a/b", "data/a%20b", "data/a+b", "data/%C3%A9", "data/t;v=2"),
)
SITE_FOLDER = "data/site/"
PAGE_RECORDS = 4
_PORTS = {"root": 1094, "http": 80}


class Place(NamedTuple):
    """Says which file an address means to its server."""

    scheme: str
    host: str
    port: int
    parts: tuple[str, ...]

    @property
    def content(self) -> bytes:
        """All files have one size. The two ports of a host have the same files."""
        return hashlib.md5(repr((self.scheme, self.host, self.parts)).encode()).digest()


def place_of(address: str, is_url: bool) -> Place:
    """Reads the URL in a record, or else a PFN of Rucio, whose path is not encoded."""
    scheme, _, authority, path = address.split("/", 3)
    server = urlsplit(f"{scheme}//{authority}")
    if server.scheme == "root":  # it keeps only whether the path is absolute
        parts = re.sub("/+", "/", path).split("/")
    elif is_url:
        parts = [unquote(part.replace(";", "\0parameter")) for part in path.split("/")]
    else:
        parts = path.split("/")
    return Place(server.scheme, server.hostname or "", server.port or _PORTS[server.scheme], tuple(parts))


def entry(uri: str, kind: str) -> dict[str, Any]:
    content = place_of(uri, is_url=True).content
    digits = {"adler32": f"{zlib.adler32(content):08x}", "sha256": hashlib.sha256(content).hexdigest()}
    return {"uri": uri, "size": len(content), "checksum": f"{kind}:{digits[kind]}" if kind in digits else None}


def generated(rng: Random, domain: str, first: int, count: int) -> list[dict[str, Any]]:
    """Returns records. Every third is plain: nothing keeps it from being imported."""
    records = []
    for number in range(first, first + count):
        kind, is_plain = rng.choice(["adler32", "sha256", "sha256", "none"]), number % 3 == 0
        paths = [f"plain/{number}/t.csv"] if is_plain else rng.choices(PATHS, k=rng.randint(1, 2))
        files = [entry(f"{rng.choice(SERVERS).format(domain)}/{path}", kind) for path in paths]
        records.append({"recid": str(number), "title": "plain" if is_plain else "awkward", "files": files})
    return records


def save_pages(rng: Random, folder: Path, records: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Saves the answers of a search for `records`, perhaps without one. Returns the saved
    records."""
    pages = [records[start : start + PAGE_RECORDS] for start in range(0, len(records), PAGE_RECORDS)]
    lost, saved = rng.randrange(2 * len(pages)), []
    folder.mkdir()
    for number, page in enumerate(pages):
        links = {"self": f"https://portal.invalid/api/records?q={folder.name}&page={number}"}
        hits = {"hits": [{"metadata": record} for record in page], "total": len(records)}
        if number != lost:
            (folder / f"{number}.json").write_text(json.dumps({"hits": hits, "links": links}))
            saved += page
    return saved


def listed(at: Instance, scope: str, name: str) -> list[list[str]]:
    """Returns the addresses of each file of a dataset, as Rucio lists them."""
    with as_rucio(at), at.session() as session:
        dids = [{"scope": InternalScope(scope), "name": name}]
        files = replica.list_replicas(dids, domain="wan", schemes=["root", "http", "davs"], session=session)
        return sorted(sorted(file["pfns"]) for file in files)


def rse_of(at: Instance, pfn: str) -> list[str]:
    """Returns the RSE at which Rucio finds an address. Rucio raises an error if there are two."""
    with as_rucio(at), at.session() as session:
        _, by_rse, _ = replica.get_pfn_to_rse([pfn], session=session)
        return [rse.get_rse_name(rse_id, session=session) for rse_id in by_rse]


def check(sites: Iterable[Instance], scope: str, record: dict[str, Any], outcome: dict[str, Any]) -> None:
    """Checks that each site has a record as its source says, or that the import has refused it and
    said why."""
    name = f"record-{record['recid']}"
    if outcome["result"] == "refused":
        assert record["title"] != "plain", outcome
        assert all(problem["text"] for problem in outcome["problems"])
        assert outcome["problems"]
        assert not any(_exists(at, scope, name) for at in sites)
        return
    wanted = {place_of(file["uri"], is_url=True) for file in record["files"]}
    for at in sites:
        with at.session() as session:
            key = {"scope": InternalScope(scope), "name": name, "session": session}
            assert opendata.get_opendata_did(**key, include_files=False)["state"].name == "PUBLIC"
            assert opendata.get_opendata_meta(**key)["files"] == record["files"]
        files = listed(at, scope, name)
        places = [{place_of(pfn, is_url=False) for pfn in pfns} for pfns in files]
        assert wanted <= set().union(*places), (at.name, record, files)
        for of_file in places:
            assert of_file & wanted, (at.name, record, files)
            assert len({place.content for place in of_file}) == 1, (at.name, record, files)
        assert all(len(rse_of(at, pfn)) == 1 for pfns in files for pfn in pfns)


def _exists(at: Instance, scope: str, name: str) -> bool:
    with at.session() as session:
        try:
            return bool(did.get_did(InternalScope(scope), name, session=session))
        except DataIdentifierNotFound:
            return False
