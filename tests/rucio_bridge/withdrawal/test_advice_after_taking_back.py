"""Tests that the advice after a withdrawal or its like fits what has just happened."""

from __future__ import annotations

import pytest

from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from tests.support.bridge.curating import settle_and_compare
from tests.support.bridge.kept_copies import D, found, mirror
from tests.support.bridge.releasing import release
from tests.support.bridge.taking_back import change, publish, withdraw

FILE, THEIRS = Did("atlas", "d.f0"), Did("cms", "theirs")


@pytest.fixture
def pair(either_pair):
    either_pair[0].publish_dataset(*D.names, files=2)
    settle_and_compare(either_pair)
    return either_pair


@pytest.mark.long
def test_a_member_that_links_a_withdrawn_file_is_told_to_detach_it(pair):
    atlas, cms = pair
    publish(cms, THEIRS, [FILE, Did("atlas", "d.f1")])
    change(atlas, D, detach=[FILE])
    settle_and_compare(pair)
    withdraw(atlas, FILE)
    settle_and_compare(pair)
    assert "ask cms to detach them" in found(atlas, pair)["incomplete"]
    assert f"detach it, since atlas has withdrawn {FILE}" in found(cms, pair)["withheld"]
    change(cms, THEIRS, detach=[FILE])
    settle_and_compare(pair)
    assert "incomplete" not in {*found(atlas, pair), *found(cms, pair)}


def test_nobody_is_told_to_mirror_withdrawn_files(pair):
    atlas, cms = pair
    mirror(cms)
    withdraw(atlas, FILE)
    settle_and_compare(pair)
    with pytest.raises(ConfigError, match="has withdrawn them, so add --last-copies"):
        release(cms, str(FILE))


def test_status_does_not_advise_to_unhide_again(pair):
    _, cms = pair
    cms.bridge.hide(FILE, cms.now_ms)
    cms.bridge.unhide(FILE)
    assert found(cms, pair)["parked"].startswith(f"{FILE} is no longer hidden")


def test_a_refusal_to_hide_names_the_collection(pair):
    _, cms = pair
    publish(cms, THEIRS, [FILE])
    with pytest.raises(ConfigError, match="needed in cms:theirs"):
        cms.bridge.hide(FILE, cms.now_ms)
