"""Tests that no slip weakens the revocation of a stolen key, and that `nsync status` names one that
is not in effect, with a way out (R5.1)."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from nsync import Namespace, dataset
from nsync.common.clocks import wall_ms
from nsync.core.charter import amendments
from nsync.core.charter.charter import Place
from nsync.core.charter.documents import Document
from nsync.core.charter.known_documents import KnownDocuments
from nsync.errors import ConfigError
from nsync.store import documents
from tests.support.charters import key, naming
from tests.support.federation_commands import root_of
from tests.support.fixed_keys import KEYS, ROOTS, known
from tests.support.nodes import Federation, Site, nsync

MISTYPED = Place(7, b"?" * 16)


def says(site: Site, *arguments: str, code: int = 0) -> str:
    root_of(site)
    done = nsync(site, *arguments)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


class Theft:
    """Holds cms, which has revoked its key after a copy of it signed, and its peer atlas."""

    def __init__(self, bed: Federation) -> None:
        self.atlas, self.cms = bed.site("atlas"), bed.site("cms")
        self.cms.add_scope("cms")
        self.cms.publish(dataset("cms:own"))
        with Namespace.open("sqlite://", bed.charter, KEYS["cms"]) as copy:
            copy.publish(dataset("cms:copied"))
            (self.copied,) = (Place(head.seq, head.hash) for head in copy.log.heads())
            frames = [segment.frame for segment in copy.log.segments_after({self.cms.author: []}, 1 << 20)]
        self.cms.now_ms = self.atlas.now_ms = wall_ms()
        self.cms.bridge.peer_log.receive(frames, "a copy")
        self.cms.work()
        self.atlas.fetch(self.cms)
        self.atlas.work()
        assert self.shown() == {"own", "copied"}
        self.rotate("--stolen")
        assert self.shown() == {"own"}

    def rotate(self, *options: str, code: int = 0) -> str:
        return says(self.cms, "key", "rotate", *options, "--yes", code=code)

    @property
    def known(self) -> KnownDocuments:
        with self.cms.engine.connect() as connection:
            return documents.known(connection)

    def shown(self, *new: Document) -> set[str]:
        """Puts the documents of cms in effect at both, and returns what atlas has of cms."""
        text = known([one.with_signature(ROOTS["cms"]) for one in new], self.known).text()
        for site in (self.cms, self.atlas):
            site.bridge.adopt(text, site.now_ms)
        return self.atlas.names("cms")

    def mistype(self) -> None:
        """Adds an unknown position, as an earlier release did."""
        entry = amendments.instance_entry(self.known, "cms", "cms")
        amendments.close_keys(entry, {self.cms.author: [MISTYPED]})
        assert self.shown(amendments.manifest_with(self.known, "cms", entry)) == {"own", "copied"}

    def overrule(self) -> None:
        """Signs a manifest for a second instance, whose operator has not seen the revocation."""
        manifest = naming(next(iter(self.known)), "cms-two", key("two"), ROOTS["cms"], 3)
        assert self.shown(manifest) == {"own", "copied"}


@pytest.fixture
def theft(template_database: Path, tmp_path: Path) -> Iterator[Theft]:
    bed = Federation(template_database, tmp_path)
    yield Theft(bed)
    bed.close()


def fixes(site: Site) -> list[str]:
    problems = json.loads(nsync(site, "status", "--json").stdout)["problems"]
    return [problem["command"] for problem in problems if problem["code"] == "ineffective-revocation"]


def test_a_mistyped_position_is_refused_and_a_right_one_goes_to_its_own_key(theft: Theft) -> None:
    before = theft.known.digest
    for options in (["--keep"], ["--stolen", "--keep"]):
        assert theft.copied.text() in theft.rotate(*options, MISTYPED.text(), code=1)
    assert "no revocation has this position" in theft.rotate("--drop", MISTYPED.text(), code=1)
    assert theft.known.digest == before
    assert theft.shown() == {"own"}
    theft.rotate("--stolen")
    theft.rotate("--keep", theft.copied.text())
    assert theft.shown() == {"own", "copied"}
    assert theft.known.charter().by_name("cms").keys[1].ends == ()
    theft.rotate("--drop", theft.copied.text())
    assert theft.shown() == {"own"}


@pytest.mark.long
@pytest.mark.parametrize("slip", ["mistype", "overrule"])
def test_status_has_the_way_out_of_a_revocation_that_is_not_in_effect(theft: Theft, slip: str) -> None:
    getattr(theft, slip)()
    (fix,) = fixes(theft.cms)
    assert fixes(theft.atlas)
    assert fix in says(theft.cms, "leave", "--yes", code=1)
    says(theft.cms, *fix.split()[1:], "--yes")
    assert theft.shown() == {"own"}
    assert not fixes(theft.cms)


def test_keys_that_the_manifest_in_effect_leaves_out_are_revoked_too(theft: Theft) -> None:
    theft.overrule()
    theft.rotate("--stolen")
    assert theft.shown() == {"own"}
    assert [one.ends is None for one in theft.known.charter().by_name("cms").keys] == [False, False, True]


def test_a_host_with_the_revoked_key_does_not_list_it_again(theft: Theft) -> None:
    (theft.cms.home / "nsync.key").unlink()
    KEYS["cms"].save(theft.cms.home / "nsync.key")
    assert "is revoked; copy the newest key" in says(theft.cms, "init", "--yes", code=1)
    with Namespace.open("sqlite://", theft.known.charter(), KEYS["cms"]) as copy, pytest.raises(ConfigError):
        copy.publish(dataset("cms:later"))

    entry = amendments.instance_entry(theft.known, "cms", "cms")
    amendments.close_keys(entry, {theft.known.charter().by_name("cms").author: []})  # as when it leaves
    theft.shown(amendments.manifest_with(theft.known, "cms", entry))
    says(theft.cms, "init", "--yes")
    assert theft.shown() == {"own"}
    assert not theft.known.charter().by_name("cms").is_closed


def test_no_unknown_position_gets_into_the_charter(theft: Theft) -> None:
    theft.mistype()
    theft.shown(amendments.charter_with(theft.known, [amendments.leaving(theft.known, "cms", {})]))
    assert "that position is not applied here" in says(theft.atlas, "approve", "cms", "--yes", code=1)
    exported = theft.atlas.home / "to_sign.json"
    assert "stays valid for ever" in says(theft.atlas, "charter", "expel", "cms", "--export", str(exported))
    assert MISTYPED.hash.hex() not in str(json.loads(exported.read_text())["to_sign"])
