"""Tests that a program reads back what it has said, or is told why not."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from datetime import datetime

import numpy as np
import pytest
from rucio.common.types import InternalScope
from rucio.db.sqla.constants import DIDType

import nsync
from nsync import Did, Namespace, NoEffect, NoEffectWarning, Rse, SigningKey, attach, dataset, file, set_metadata
from nsync.core.catalogue.collections import TYPES_RULE
from nsync.core.catalogue.opendata import REOPEN_RULE
from tests.support.merge_rules import DOI_RULE, IDENTITY_RULE

pytestmark = [pytest.mark.filterwarnings("error::nsync.NoEffectWarning")]

KEYS = {name: SigningKey.generate() for name in ("atlas", "cms")}
CHARTER = nsync.trial_charter(KEYS)
D, C, F = "atlas.o:d", "atlas.o:c", "atlas.o:f0"


def release(prefix="atlas.o:f", parent=D, count=10):
    for number in range(count):
        name = f"{prefix}{number}"
        yield file(name, number, "abcdef1"), attach(parent, name), nsync.replica(name, "DISK", f"a b/{number}")


def filled(url):
    namespace = Namespace.open(url, CHARTER, KEYS["atlas"])
    disk = nsync.rse("DISK", "root://eos.example.org//open", "https://eos.example.org/open/")
    namespace.publish(disk, dataset(D), nsync.container(C), attach(C, D), release())
    return namespace


@pytest.fixture
def atlas():
    with filled("sqlite://") as namespace:
        yield namespace


def names(pairs):
    return sorted(str(did) for did, _ in pairs)


def test_all_that_is_said_can_be_read(store_url):
    metadata = {"project": "", "run_number": np.int64(7), "hidden": True, "a": {"é": [None, 2**70]}, "json.version": 1}
    document = {"title": "Muons", "abstract": "x" * 100_000}
    with filled(store_url) as atlas:
        atlas.publish(
            [
                dataset("atlas.o:e"),
                attach("atlas.o:e", F),
                attach(C, "atlas.o:e"),
                attach("atlas.o:f1", F, archive=True),
            ],
            [set_metadata(D, metadata), set_metadata(F, "guid", "AB" * 16), nsync.grant("cms", "atlas.o", "replica")],
            nsync.opendata(D, "public", doi="10.5072/Muons", record_id=5, meta=document),
        )
        assert F in atlas
        assert "atlas.o:x" not in atlas
        assert len(list(atlas)) == 13
        assert atlas.scopes() == ["atlas.o"]
        assert (atlas[D].metadata, atlas[D].document, atlas[D].closed) == (metadata, document, True)
        assert (atlas[F].did_type, atlas[F].adler32, atlas[F].metadata) == ("FILE", "0abcdef1", {"guid": "ab" * 16})
        assert names(atlas.content(C)) == [D, "atlas.o:e"]
        assert names(atlas.content("atlas.o:f1")) == [F]
        assert names(atlas.files(C)) == names(atlas.content(D)) == [f"atlas.o:f{number}" for number in range(10)]
        assert names(atlas.parents(F)) == [D, "atlas.o:e", "atlas.o:f1"]
        assert list(atlas.replicas(F)) == [(Did("atlas.o", "f0"), Rse("atlas", "DISK"), "a b/0", "AVAILABLE")]
        assert atlas.urls(F) == ["root://eos.example.org:1094//open/a b/0", "https://eos.example.org:443/open/a%20b/0"]
        assert atlas.by_doi("https://doi.org/10.5072/MUONS.") == atlas.by_record_id(5) == Did("atlas.o", "d")
        assert names(atlas.dids(InternalScope("atlas.o"), "public", did_type=DIDType.DATASET)) == [D]
        assert names(atlas.dids(did_type="collection")) == [C, D, "atlas.o:e"]
        assert atlas.grants() == [nsync.grant("cms", "atlas.o", "replica")]

        atlas.publish(dataset(D), nsync.replica_state(F, "DISK", "bad"), nsync.revoke("cms", "atlas.o"))
        assert atlas[{"scope": "atlas.o", "name": "d"}].document == document, "stating it again keeps large values"
        assert atlas.urls(F) == [] == atlas.grants()

        atlas.publish(nsync.remove(D), nsync.remove_replica(F, "DISK"))
        atlas.publish(dataset(D), nsync.replica(F, "DISK"))
        assert atlas[D] == atlas["atlas.o:e"]
        assert not [*atlas.content(D), *atlas.parents(D)]
        assert atlas.urls(F)


WITHOUT_EFFECT = {
    "may not create cms.o:d, .* belongs to cms\n  Ask cms to run: nsync grant add atlas cms.o write": dataset(
        "cms.o:d"
    ),
    "no member owns the scope 'lhcb'.*\n  Your scopes begin with 'atlas'(.*\n)+and 29 more": list(
        release("lhcb:f", "lhcb:d")
    ),
    "has no atlas.o:typo(.*\n)+and 7 more": list(release("atlas.o:g", "atlas.o:typo")),
    "until the owner of the scope publishes close": [nsync.close(D), *release("atlas.o:g")],
    "has no RSE TAPE of atlas": nsync.replica(F, "TAPE"),
    "has no atlas.o:x": set_metadata("atlas.o:x", "a", 1),
    IDENTITY_RULE: file(F, 99),
    "it stays a file of 0 bytes": file(F, 0, md5="00" * 16),
    TYPES_RULE: attach(C, F),
    REOPEN_RULE: [nsync.opendata(D, "PUBLIC"), nsync.reopen(D)],
    DOI_RULE: [nsync.opendata(did, doi="10.5072/a") for did in (C, D)],
    "does not have this field": set_metadata(D, "events", 1),
    "removal of atlas.o:x: the namespace does not have it": nsync.remove("atlas.o:x"),
    "is not the home": nsync.grant("cms", "cms.o", "read"),
    "no manifest lists": nsync.grant("csm", "atlas.o", "read"),
    "has no grant to cms": nsync.revoke("cms", "atlas.o"),
}


@pytest.mark.parametrize("reason", WITHOUT_EFFECT)
def test_what_has_no_effect_is_refused_with_the_whole_call_or_told(atlas, reason):
    said = [dataset("atlas.o:fine"), WITHOUT_EFFECT[reason]]
    before = atlas.log.heads(), atlas.cursor()
    with pytest.raises(NoEffect, match=reason):
        atlas.publish(said)
    assert (atlas.log.heads(), atlas.cursor()) == before
    assert "atlas.o:fine" not in atlas
    with pytest.warns(NoEffectWarning, match=reason):
        atlas.publish(said, strict=False)
    assert "atlas.o:fine" in atlas


def test_what_is_repeated_or_replaced_causes_no_warning(atlas):
    atlas.publish(release(), set_metadata(D, "a", 1), set_metadata(D, "a", 2), attach(C, C), nsync.detach(C, C))
    assert atlas[D].metadata == {"a": 2}


WRONG = {
    "child='f'": lambda _: attach(D, "f"),
    "did=5": lambda atlas: 5 in atlas,
    "size=1.5": lambda _: file(F, 1.5),
    "adler32='xyz'": lambda _: file(F, 1, "xyz"),
    "md5='ab'": lambda _: file(F, 1, md5="ab"),
    "did_type='datset'": lambda atlas: atlas.dids(did_type="datset"),
    "state='draft'": lambda _: nsync.opendata(D, "draft"),
    "doi: 'x'": lambda _: nsync.opendata(D, doi="x"),
    "record_id: 2147483648 is beyond": lambda _: nsync.opendata(D, record_id=2**31),
    "run_number: 'x'": lambda _: set_metadata(D, "run_number", "x"),
    "a cannot be written as JSON": lambda _: set_metadata(D, "a", float("nan")),
    "what='wirte'": lambda _: nsync.grant("cms", "atlas.o", "wirte"),
    "until=": lambda _: nsync.grant("cms", "atlas.o", "read", until=datetime.fromisoformat("2030-01-01")),
    "path='../x'": lambda _: nsync.replica(F, "DISK", "../x"),
    "urls: ": lambda _: nsync.rse("DISK", "/data"),
    "since=''": lambda atlas: atlas.changes(""),
    "is not a Statement": lambda atlas: atlas.publish(D),
}


def test_a_wrong_argument_is_named_at_once(atlas):
    for text, call in WRONG.items():
        with pytest.raises((ValueError, TypeError), match=text):
            call(atlas)
    with pytest.raises(nsync.RejectedSegment, match="o:bad"):
        atlas.publish([file(f"atlas.o:g{number}", 1) for number in range(20)], file("atlas.o:bad", -1))
    assert "atlas.o:g0" not in atlas


def test_threads_read_and_publish_while_streams_are_open(atlas):
    def work(number):
        atlas.publish(set_metadata(did, f"by {number}", True) for did, _ in atlas.files(C))

    unfinished = atlas.dids()
    next(unfinished)
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(work, range(8)))
        assert len(threads.submit(list, unfinished).result()) == 11
    assert len(atlas[F].metadata) == 8


def test_a_removal_does_not_end_a_suspension_by_a_slip(atlas):
    atlas.publish(dataset("atlas.o:e"), attach("atlas.o:e", F), nsync.opendata(C, "suspended"))
    with pytest.raises(ValueError, match="recursive=True"):
        atlas.publish(nsync.remove(C))
    atlas.publish(nsync.remove(C, recursive=True))
    assert names(atlas.dids()) == ["atlas.o:e", F]
    assert atlas.urls(F)


def test_an_rse_that_rucio_cannot_read_is_told():
    with pytest.warns(UserWarning, match="cannot read WEB by http"):
        nsync.rse("WEB", "http://data.example.org/")


@pytest.mark.parametrize("key", ["project", "band", "doi"])
def test_metadata_are_explained_by_the_key_with_which_they_were_set(key):
    signer = nsync.SigningKey.generate()
    with nsync.Namespace.open("sqlite://", nsync.trial_charter({"lab": signer}), signer) as lab:
        lab.publish(dataset("lab:d"), nsync.set_metadata("lab:d", key, "pilot"))
        assert "pilot" in lab.explain("lab:d", key).shows
