"""Tests `nsync key rotate` after a wrong stamp, together with its other options (R3.7)."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from nsync import Namespace, dataset
from nsync.common.clocks import wall_ms
from nsync.core.namespace.ops import VERBS, Grant, encode_grant
from nsync.signing import SigningKey
from nsync.store import documents
from tests.support.federation_commands import root_of
from tests.support.fixed_keys import KEYS
from tests.support.nodes import Federation, Site, nsync

YEAR_MS = 365 * 86_400_000


class WrongStamp:
    """Holds cms, which has signed with a clock that was a year ahead, and its peer atlas. A copy of
    cms has signed before that."""

    def __init__(self, bed: Federation) -> None:
        self.atlas, self.cms = bed.site("atlas"), bed.site("cms")
        self.root = root_of(self.cms).rename(bed.directory / "offline.key")
        self.cms.add_scope("cms")
        self.cms.publish(dataset("cms:before"))
        with Namespace.open("sqlite://", bed.charter, KEYS["cms"]) as copy:
            copy.publish(dataset("cms:copied"))
            frames = [segment.frame for segment in copy.log.segments_after({self.cms.author: []}, 1 << 20)]
        self.cms.now_ms = wall_ms()
        self.cms.bridge.peer_log.receive(frames, "a copy")
        self.cms.work()
        self.publish_ahead("cms:after")
        assert self.shown() == {"before", "copied"}

    def publish_ahead(self, did: str) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("nsync.store.logs.stamps.database_ms", lambda _: None)
            grant = encode_grant(Grant("atlas", "cms.x", "", tuple(sorted(VERBS)), None))
            self.cms.bridge.publish_ops([grant], wall_ms() + YEAR_MS)
        self.cms.publish(dataset(did))

    def says(self, *arguments: str | Path, code: int = 0) -> str:
        done = nsync(self.cms, *arguments, "--yes")
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    def shown(self) -> set[str]:
        """Gives atlas the documents and the logs of cms, and returns what it has of cms."""
        with self.cms.engine.connect() as connection:
            text = documents.known(connection).text()
        for site in (self.cms, self.atlas):
            site.now_ms = wall_ms() + 1000
            site.bridge.adopt(text, site.now_ms)
        self.atlas.fetch(self.cms)
        self.atlas.work()
        return self.atlas.names("cms")


@pytest.fixture
def wrong(template_database: Path, tmp_path: Path) -> Iterator[WrongStamp]:
    bed = Federation(template_database, tmp_path)
    yield WrongStamp(bed)
    bed.close()


def valid_keys(site: Site) -> list[bytes]:
    with site.engine.connect() as connection:
        return [key.key for key in documents.known(connection).charter().by_name("cms").keys if key.ends is None]


def test_with_stolen_the_own_changes_are_stated_again_and_the_thiefs_are_not(wrong: WrongStamp) -> None:
    assert "signed 2 changesets again" in wrong.says("key", "rotate", "--stolen", "--root", wrong.root)
    assert wrong.shown() == {"before", "after"}
    assert valid_keys(wrong.atlas) == [SigningKey.load(wrong.cms.home / "nsync.key").public]


@pytest.mark.long
@pytest.mark.parametrize(("options", "kept"), [((), {"copied"}), (("--stolen",), set())])
def test_with_an_offline_root_key_one_round_is_enough(wrong: WrongStamp, options: tuple[str, ...], kept: set[str]):
    file, rotate = wrong.cms.home / "to-sign.json", ("key", "rotate", *options)
    assert "nsync.key.new is made" in wrong.says(*rotate, "--export", file)
    assert valid_keys(wrong.cms) == [KEYS["cms"].public], "an export changes nothing"
    wrong.cms.publish(dataset("cms:meanwhile"))
    wrong.says("charter", "sign", file, "--root", wrong.root)
    assert "signed 3 changesets again" in wrong.says(*rotate, "--import", file)
    assert wrong.shown() == {"before", "after", "meanwhile", *kept}
    assert valid_keys(wrong.atlas) == [SigningKey.load(wrong.cms.home / "nsync.key").public]


def test_a_job_that_has_only_the_new_key_leads_back(wrong: WrongStamp) -> None:
    file = wrong.cms.home / "nsync.key"
    rotate = ("key", "rotate", "--to", file, "--root", wrong.root)
    assert "needs a key that has signed nothing yet" in wrong.says(*rotate, code=1)
    file.unlink()
    (new := SigningKey.generate()).save(file)
    assert "signed 2 changesets again" in wrong.says(*rotate)
    assert wrong.shown() == {"before", "copied", "after"}
    assert valid_keys(wrong.atlas) == [new.public]
    assert "is the only valid key" in wrong.says(*rotate)
