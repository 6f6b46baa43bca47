"""Names releases of open data as experiments name theirs.

The grammar follows public documents and policy packages. The values are invented. Each name says
which release it belongs to, so two releases never share a name.
"""

from __future__ import annotations

import uuid
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Optional

RELEASES_MAX = 999_999
"""The highest number of a release. Names give it six digits."""


@dataclass(frozen=True)
class Release:
    """Describes one release: a record with a DOI, in it a container, and in that a dataset.

    The record has a flat name, since Rucio's REST interface for open data accepts a name with a
    slash only behind `AllowEncodedSlashes NoDecode`. `container` is None if the experiment has no
    containers, or if the container itself is the record.
    """

    scope: str
    record: str
    doi: str
    container: Optional[str]
    dataset: str
    files: tuple[str, ...]
    metadata: Mapping[str, object]
    document: Mapping[str, object]
    """The open-data document of the record."""

    @property
    def did(self) -> str:
        """Returns the DID of the record."""
        return f"{self.scope}:{self.record}"


@dataclass(frozen=True)
class Profile:
    """Holds the names of one experiment as templates.

    `{id}` stands for the release and `{file}` for the number of the file. `{uuid}` stands for a
    UUID, which differs from name to name and is the same each time.
    """

    scopes: tuple[str, ...]
    """The scopes of the experiment. Releases lie in the first one."""
    container: Optional[str]
    dataset: str
    """The name of the dataset, which may refer to the `{container}`."""
    file: str
    metadata: Mapping[str, object] = field(default_factory=dict)
    own_dataset: Optional[str] = None
    """The name of the dataset where the experiment's own policy refuses flat names. There the
    container is the record."""

    @property
    def suffix(self) -> str:
        """Returns the format of the files: ".root" or ".fits"."""
        return ".fits" if self.file.endswith(".fits") else ".root"


PROFILES = {
    "atlas": Profile(
        scopes=("mc20_13TeV", "data18_13TeV"),
        container="mc20_13TeV.361107.PowhegPythia8EvtGen_Zmumu.deriv.DAOD_PHYSLITE.e3601_s3681_r13144_p{id}",
        dataset="{container}_tid{id}_00",
        file="DAOD_PHYSLITE.{id}._{file:06d}.pool.root.1",
        metadata={"project": "mc20_13TeV", "datatype": "DAOD_PHYSLITE", "prod_step": "deriv", "run_number": 361107},
    ),
    "cms": Profile(
        scopes=("cms",),
        container="/DoubleMuon/Run2016G-UL2016_MiniAODv2_NanoAODv9-v{id}/NANOAOD",
        dataset="{container}/{uuid}",  # CMS has a # here, which Rucio's generic schema refuses
        file="/store/data/Run2016G/DoubleMuon/NANOAOD/UL2016_MiniAODv2_NanoAODv9-v{id}/130000/{uuid}.root",
        metadata={"datatype": "NANOAOD", "stream_name": "DoubleMuon", "run_number": 280385},
        own_dataset="{container}#{uuid}",
    ),
    "belle2": Profile(
        # At home these are `mc` and `data`. In a charter, ATLAS's mc20_13TeV would lie within them.
        scopes=("belle2.mc", "belle2.data"),
        container="/belle/MC/release-08-00-10/MC16/prod{id}/s00/e1003/4S/r00000/mixed/mdst",
        dataset="{container}/sub00",
        file="/belle/MC/release-08-00-10/MC16/prod{id}/s00/e1003/4S/r00000/mixed/mdst/sub00"
        "/mdst_{file:06d}_prod{id}.root",
        metadata={"datatype": "mdst", "campaign": "MC16"},
        own_dataset="{container}/sub00",
    ),
    "dune": Profile(
        scopes=("hd-protodune",),
        container=None,
        dataset="np04hd_raw_run{id}_reco_keepup",
        file="np04hd_raw_run{id}_{file:04d}_dataflow0_datawriter_0_reco_stage1.root",
        metadata={"datatype": "reco", "campaign": "keepup"},
    ),
    "ska": Profile(
        scopes=("ska-mid",),
        container=None,
        dataset="eb-m001-20261201-{id}.pb-mvp01",
        file="eb-m001-20261201-{id}.scan-{file:03d}.image.fits",
        metadata={"datatype": "image"},
    ),
}


def profile_of(instance: str) -> str:
    """Returns the profile of `instance`: its own, or for other names the one of ATLAS."""
    return instance if instance in PROFILES else "atlas"


def scopes(instance: str, profile: str) -> tuple[str, ...]:
    """Returns the scopes of `instance` for releases of `profile`.

    An instance that only imitates an experiment does not write in that experiment's scopes.
    """
    own = PROFILES[profile].scopes
    return own if instance == profile else tuple(f"{instance}.{scope}" for scope in own)


def doi_prefix(instance: str) -> str:
    """Returns the prefix of the DOIs of `instance`. 10.5072 is DataCite's prefix for tests."""
    return f"10.5072/{instance.upper()}."


def release(instance: str, profile: str, seed: int, number: int, file_count: int, is_flat: bool = True) -> Release:
    """Returns the names of release `number`, which are always the same for this `seed`.

    Unless the record `is_flat`, all names are those that the experiment's own policy demands.
    """
    names, id_ = PROFILES[profile], f"{seed}{number:06d}"

    def uuid_of(what: str) -> str:
        return str(uuid.uuid5(uuid.NAMESPACE_URL, f"nsync:{instance}/{profile}/{id_}/{what}")).upper()

    record = f"opendata-{profile}-{id_}"
    container = names.container.format(id=id_) if names.container else None
    doi, dataset = f"{doi_prefix(instance)}{record.upper()}", names.dataset
    if not is_flat and container and names.own_dataset:
        record, dataset = container, names.own_dataset
    return Release(
        scope=scopes(instance, profile)[0],
        record=record,
        doi=doi,
        container=None if container == record else container,
        dataset=dataset.format(id=id_, container=container, uuid=uuid_of("dataset")),
        files=tuple(
            names.file.format(id=id_, file=file, uuid=uuid_of(f"file {file}")) for file in range(1, file_count + 1)
        ),
        metadata=names.metadata,
        document=document(instance, profile, id_, names.suffix[1:]),
    )


# ---- Writes the open-data document of a release, with the keys that the CERN Open Data portal
# uses.
#
# Readers search these texts, and `nsync cite` makes a citation of them. Each abstract says that the
# data are invented.


PUBLISHED = "2026"
"""The year of each release. It is that of its files, and never changes."""


class Topic(NamedTuple):
    """Says what the releases of one experiment pretend to contain."""

    title: str
    experiment: str
    keywords: tuple[str, ...]
    collisions: Optional[tuple[str, str]] = None
    """Their energy and their type."""


TOPICS = {
    "atlas": Topic("Simulated decays of Z bosons", "ATLAS", ("Z boson", "muon", "PHYSLITE"), ("13TeV", "pp")),
    "cms": Topic("Double muon events of 2016", "CMS", ("dimuon", "NanoAOD"), ("13TeV", "pp")),
    "belle2": Topic("Simulated pairs of B mesons", "Belle II", ("Y(4S)", "mDST"), ("10.58GeV", "e+e-")),
    "dune": Topic("Reconstructed tracks in liquid argon", "DUNE", ("neutrino", "ProtoDUNE")),
    "ska": Topic("Radio images of the southern sky", "SKA", ("continuum", "SKA-Mid")),
}

_CONTENTS = {
    "root": "Each file has a tree <code>Events</code> with the muons from the decays of Z bosons.",
    "fits": "Each file is an image with point sources.",
}


def document(instance: str, profile: str, release_id: str, file_format: str) -> dict[str, Any]:
    """Returns the document of a release whose files are in the format "root" or "fits"."""
    topic = TOPICS[profile]
    abstract = f"<p>These data are invented, to try nsync. {_CONTENTS[file_format]}</p>"
    collisions = dict(zip(("energy", "type"), topic.collisions or ()))
    return {
        "title": f"{topic.title}, release {release_id}",
        "abstract": {"description": abstract},
        "keywords": list(topic.keywords),
        "experiment": [topic.experiment],
        "collaboration": {"name": f"{instance.upper()} test collaboration"},
        "license": {"attribution": "CC0-1.0"},
        "publisher": f"Open data of {instance}",
        "date_published": PUBLISHED,
        "distribution": {"formats": [file_format]},
        "type": {"primary": "Dataset", "secondary": ["Simulated"]},
        **({"collision_information": collisions} if collisions else {}),
    }
