"""Fills atlas at random with open and private data, and knows without nsync what is PUBLIC."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Optional

from rucio.common.types import InternalScope
from rucio.db.sqla import models
from rucio.db.sqla.constants import DIDType, OpenDataDIDState, RSEType
from sqlalchemy import insert, update

from nsync.core.namespace.keys import Did
from tests.support.bridge import storage
from tests.support.bridge.curating import keep_private, set_meta, set_open_data, settle_and_compare
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import Instance

OPEN, SHARED, FAR = "atlas.open", "atlas.shared", "zz-atlas.open"
"""Names the scopes. SHARED is shared as a whole. cms calls OPEN FAR, which is sorted last."""
SECRET = "secret"
"""Stands in each value that no reader may get."""
WORDS = ("muon", "electron", "higgs", "jet", "quark", "photon", "meson")  # no two of them have a synonym together
STATES = (None, "DRAFT", "PUBLIC", "PUBLIC", "PUBLIC", "SUSPENDED", "WITHDRAWN")
RSES = {"SE": None, "OTHER": None, "DOWN": "storage-down", "TAPE": "tape", "BAD": "damaged", "SECRET": "no-replica"}
"""Holds the problem of a file at each RSE, in the order in which they are named."""


@dataclass
class Planned:
    did_type: str
    children: list[Did] = field(default_factory=list)
    state: Optional[str] = None
    rses: list[str] = field(default_factory=list)
    document: dict[str, Any] = field(default_factory=dict)
    number: int = 0

    @property
    def doi(self) -> str:
        return f"10.5072/Open.{self.number}"


class World:
    """Holds what was done at atlas. Each name has a mark, such as `-17-`, that no other one has."""

    def __init__(self, seed: int) -> None:
        rng, self.dids = random.Random(seed), dict[Did, Planned]()
        below: list[Did] = []
        for did_type, count in (("FILE", 40), ("DATASET", 21), ("CONTAINER", 7), ("CONTAINER", 4)):
            level = []
            for index in range(count):
                number = len(self.dids) + 1
                did = Did(rng.choice((OPEN, OPEN, SHARED)), f"{rng.choice(('a', 'B', 'a_', 'x/', '9.'))}-{number}-")
                one = self.dids[did] = Planned(did_type, rng.sample(below, min(len(below), rng.randrange(5))))
                one.number = number
                if did_type == "FILE":
                    one.rses = list(dict.fromkeys([list(RSES)[index % 6], rng.choice(list(RSES))]))[
                        : rng.choice((0, 1, 1, 2, 2))
                    ]
                elif state := STATES[(index + seed) % len(STATES)]:
                    title, keyword, abstract = (" ".join(rng.sample(WORDS, n)) for n in (rng.randrange(1, 4), 1, 2))
                    one.state, one.document = state, {"title": title, "keywords": [keyword]}
                    one.document["abstract"] = {"description": f"<p>{abstract}</p>"}
                    one.document.update({} if state == "PUBLIC" else {"note": SECRET})
                level.append(did)
            below = level

    # ---- the oracle

    @property
    def records(self) -> list[Did]:
        return sorted(did for did, one in self.dids.items() if one.state == "PUBLIC")

    def below(self, did: Did) -> set[Did]:
        """Returns the DID and all that a reader sees in it."""
        return {did}.union(*map(self.below, self.content(did)))

    def content(self, did: Did) -> list[Did]:
        return sorted(one for one in self.dids[did].children if self.dids[one].state not in ("SUSPENDED", "WITHDRAWN"))

    def files(self, did: Did) -> list[Did]:
        return sorted(one for one in self.below(did) if self.dids[one].did_type == "FILE")

    @property
    def public(self) -> set[Did]:
        return set().union(*map(self.below, self.records))

    def is_cut(self, did: Did) -> bool:
        """Tells whether a reader sees less in a DID than its home has."""
        return any(len(self.content(one)) < len(self.dids[one].children) for one in self.below(did))

    def rank(self, did: Did, words: set[str]) -> Optional[int]:
        """Returns in how many of title, keywords and abstract a search must look, less one."""
        said = self.dids[did].document
        places = (said["title"], said["keywords"][0], said["abstract"]["description"][3:-4])
        return next((n for n in range(3) if words <= set(" ".join(places[: n + 1]).split())), None)

    # ---- with Rucio's own functions

    def build(self, atlas: Instance, cms: Instance) -> None:
        keep_private(atlas, "hush", "campaign")
        atlas.bridge.share([SHARED])
        cms.bridge.map_scopes({OPEN: FAR})
        for scope in (OPEN, SHARED):
            atlas.add_scope(scope)
        for name in RSES:
            columns = {"TAPE": {"rse_type": RSEType.TAPE}, "DOWN": {"availability_read": False}}.get(name, {})
            at = storage.protocol("davs", hostname=f"{name.lower()}.invalid")
            lan = storage.protocol("root", wan=None, lan=1, hostname=f"{SECRET}.invalid", prefix=f"/{name}/")
            storage.add_rse(atlas, at, lan, name=name, is_shared=name != "SECRET", **columns)
        for did, one in self.dids.items():
            (self._add_file if one.did_type == "FILE" else self._add_collection)(atlas, did, one)
        settle_and_compare([atlas, cms])
        with storage.changing(atlas, "BAD") as its:
            replicas = models.RSEFileAssociation
            its["session"].execute(update(replicas).where(replicas.rse_id == its["rse_id"]).values(state="D"))
        for did in self._in_state("SUSPENDED"):
            set_open_data(atlas, did, state=OpenDataDIDState.SUSPENDED)
        for did in self._in_state("WITHDRAWN"):
            withdraw(atlas, did)
        settle_and_compare([atlas, cms])

    def _in_state(self, state: str) -> Iterator[Did]:
        return (did for did, one in self.dids.items() if one.state == state)

    def _add_file(self, atlas: Instance, did: Did, one: Planned) -> None:
        atlas.add_files(did.scope, [did.name], size=one.number)
        for name in one.rses:
            with storage.changing(atlas, name) as its:
                row = {"scope": InternalScope(did.scope), "name": did.name, "bytes": one.number, "adler32": "00000001"}
                its["session"].execute(
                    insert(models.RSEFileAssociation), [{**row, "rse_id": its["rse_id"], "state": "A"}]
                )

    def _add_collection(self, atlas: Instance, did: Did, one: Planned) -> None:
        atlas.add_did(did.scope, did.name, DIDType[one.did_type])
        if one.children:
            atlas.attach(did.scope, did.name, [child[1:] for child in one.children])
        atlas.set_open(did.scope, did.name, False)
        set_meta(atlas, did, {"hush": SECRET, "campaign": SECRET, "run_number": one.number, "energy": "8TeV"})
        if one.state is not None:
            atlas.add_open_data(did.scope, did.name)
            set_open_data(atlas, did, meta=one.document, doi=one.doi, record_id=one.number)
        if one.state not in (None, "DRAFT"):
            set_open_data(atlas, did, state=OpenDataDIDState.PUBLIC)
