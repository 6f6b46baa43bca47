"""Writes the open-data document of a release, with the keys that the CERN Open Data portal uses.

Readers search these texts, and `nsync cite` makes a citation of them. Each abstract says that the
data are invented.
"""

from __future__ import annotations

from typing import Any, NamedTuple, Optional

PUBLISHED = "2026"
"""Holds the year of each release. It is that of its files, and the same in each run."""


class Topic(NamedTuple):
    """Says what the releases of one experiment pretend to hold."""

    title: str
    experiment: str
    keywords: tuple[str, ...]
    collisions: Optional[tuple[str, str]] = None
    """Holds their energy and their type."""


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
