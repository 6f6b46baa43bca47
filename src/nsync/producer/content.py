"""Writes files that physicists can open: muon pairs as ROOT files, and images of the sky as FITS
files.

The same seed gives the same bytes on every machine, so an order can be carried out twice without
harm. For this, the values are rounded, the files are not compressed, and each has the same date.
"""

from __future__ import annotations

import threading
import uuid
from pathlib import Path
from unittest.mock import patch

import awkward as ak
import numpy as np
import uproot
from numpy.typing import NDArray

Z_MASS, Z_WIDTH = 91.19, 2.5
"""The mass and the width of the Z boson in GeV."""
MASS_MIN, MASS_MAX = 60.0, 120.0
ETA_MAX, PT_MIN = 2.4, 3.0
"""What the detector sees of a muon: its pseudorapidity, and its transverse momentum in GeV."""

_DATE = 0x7C210000
"""The date in each file, as ROOT encodes it: 2026-01-01. Otherwise the bytes would differ each
time."""
_DATE_LOCK = threading.Lock()

Floats = NDArray[np.float64]


def write_file(path: Path, seed: int, events: int) -> None:
    """Writes a file of `events` collisions, or for the suffix .fits an image of so many sources."""
    rng = np.random.Generator(np.random.PCG64(seed))
    (_write_image if path.suffix == ".fits" else _write_collisions)(path, rng, events)


def dimuon_masses(path: Path) -> Floats:
    """Returns the mass in GeV of each pair of muons in the file at `path`."""
    with uproot.open(path) as file:
        muons = file["Events"].arrays(["Muon_pt", "Muon_eta", "Muon_phi"])
    pairs = muons[ak.num(muons["Muon_pt"]) == 2]
    pt, eta, phi = (ak.to_numpy(pairs[f"Muon_{name}"]).astype(np.float64) for name in ("pt", "eta", "phi"))
    masses: Floats = np.sqrt(2 * pt[:, 0] * pt[:, 1] * (np.cosh(eta[:, 0] - eta[:, 1]) - np.cos(phi[:, 0] - phi[:, 1])))
    return masses


def _write_collisions(path: Path, rng: np.random.Generator, events: int) -> None:
    """Writes a ROOT file with the muons of each event that a detector would see."""
    muons = _muons_of_z(rng, events)
    pt, eta = np.hypot(muons[..., 0], muons[..., 1]), np.arcsinh(muons[..., 2] / np.hypot(muons[..., 0], muons[..., 1]))
    is_seen = (pt > PT_MIN) & (np.abs(eta) < ETA_MAX)
    columns = {
        "pt": _rounded(pt),
        "eta": _rounded(eta),
        "phi": _rounded(np.arctan2(muons[..., 1], muons[..., 0])),
        "charge": np.tile(np.array([1, -1], np.int32), (events, 1)),
    }
    counts = is_seen.sum(axis=1)
    tree = {
        "run": np.full(events, 280385, np.uint32),
        "event": np.arange(1, events + 1, dtype=np.uint64),
        "Muon": ak.zip({name: ak.unflatten(column[is_seen], counts) for name, column in columns.items()}),
        "MET_pt": _rounded(-15 * np.log(1 - rng.random(events))),
    }
    with (
        _DATE_LOCK,
        patch("uproot._util.datetime_to_code", lambda _: _DATE),
        uproot.recreate(path, compression=None, uuid_function=lambda: uuid.UUID(int=events)) as file,
    ):
        file.mktree("Events", {name: ak.type(column).content for name, column in tree.items()}).extend(tree)


def _muons_of_z(rng: np.random.Generator, events: int) -> Floats:
    """Returns the momenta in GeV of the two muons of each event.

    Each Z boson has a mass of its own, flies along the beam, and decays in any direction.
    """
    low, high = (np.arctan(2 * (edge - Z_MASS) / Z_WIDTH) for edge in (MASS_MIN, MASS_MAX))
    mass = Z_MASS + Z_WIDTH / 2 * np.tan(low + (high - low) * rng.random(events))
    pt, phi = -12 * np.log(1 - rng.random(events)), 2 * np.pi * rng.random(events)
    pz = np.hypot(mass, pt) * np.sinh(4 * rng.random(events) - 2)
    z = np.stack([pt * np.cos(phi), pt * np.sin(phi), pz], axis=1)
    energy = np.sqrt(mass**2 + (z**2).sum(axis=1))
    cosine, angle = 2 * rng.random(events) - 1, 2 * np.pi * rng.random(events)
    sine = np.sqrt(1 - cosine**2)
    decay = (mass / 2)[:, None] * np.stack([sine * np.cos(angle), sine * np.sin(angle), cosine], axis=1)
    boost = (decay * z).sum(axis=1) / (mass * (energy + mass)) + 0.5
    first = decay + boost[:, None] * z
    return np.stack([first, z - first], axis=1)


def _write_image(path: Path, rng: np.random.Generator, sources: int) -> None:
    from astropy.io import fits  # of the extra `fits`

    side = 256
    image = 0.01 * rng.random((side, side))
    for _ in range(min(sources, 100)):
        x, y = (np.exp(-((np.arange(side) - side * rng.random()) ** 2) / 8) for _ in "xy")
        image += -np.log(1 - rng.random()) * np.outer(y, x)
    header = fits.Header({"TELESCOP": "SKA-Mid", "BUNIT": "Jy/beam", "CTYPE1": "RA---SIN", "CTYPE2": "DEC--SIN"})
    fits.PrimaryHDU(_rounded(image), header).writeto(path, overwrite=True)


def _rounded(values: Floats) -> NDArray[np.float32]:
    """Rounds to about 0.001, so that the last digit, which differs between processors, is gone."""
    return (np.round(values * 1024) / 1024).astype(np.float32)
