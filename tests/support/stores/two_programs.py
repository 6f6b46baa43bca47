"""Provides a home and its grantee as programs, and a small release."""

from __future__ import annotations

import warnings

import pytest

import nsync
from nsync import Namespace, NoEffectWarning, SigningKey, attach, dataset, file, opendata

KEYS = {name: SigningKey.generate() for name in ("atlas", "cms")}
CHARTER = nsync.trial_charter(KEYS)
D, E, C, F = "atlas.o:d", "atlas.o:e", "atlas.o:c", "atlas.o:f0"
FILES = [f"atlas.o:f{number}" for number in range(10)]


def release(count=10):
    about_files = [(file(name, 1), attach(D, name), nsync.replica(name, "DISK")) for name in FILES[:count]]
    public = opendata(D, "PUBLIC", doi="10.5072/d", record_id=1, meta={"title": "x" * 70_000})
    return [nsync.rse("DISK", "https://example.org/"), dataset(D), about_files, public]


@pytest.fixture
def atlas():
    with Namespace.open("sqlite://", CHARTER, KEYS["atlas"]) as namespace:
        yield namespace


@pytest.fixture
def cms(atlas):
    atlas.publish(nsync.grant("cms", "atlas.o", "write", "publish"))
    with Namespace.open("sqlite://", CHARTER, KEYS["cms"]) as namespace:
        namespace.pull(atlas)
        yield namespace


def content(namespace, did=D):
    return sorted(str(child) for child, _ in namespace.content(did))


def shown(namespace):
    dids = {did: (entry, content(namespace, did), sorted(namespace.replicas(did))) for did, entry in namespace.dids()}
    return dids, namespace.rses(), namespace.grants()


def quietly(namespace, *said, strict=False):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", NoEffectWarning)
        return namespace.publish(*said, strict=strict)
