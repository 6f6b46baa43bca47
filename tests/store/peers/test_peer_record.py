"""Tests which peers count as older than the last release."""

from __future__ import annotations

import pytest

from nsync.core.log.heads import PeerStatusReport
from nsync.store.peers.peer_record import PeerRecord

REPORT = PeerStatusReport(bytes(16), 0, 0, 0, ())


@pytest.mark.parametrize(
    ("version", "report", "is_older"),
    [
        ("0.3.1.dev0", REPORT, True),
        ("0.8.12", None, True),
        pytest.param("", None, True, id="0.2.0"),
        pytest.param("", REPORT, False, id="a proxy removes the header"),
        (None, None, False),
        ("0.9.0", REPORT, False),
        ("0.10.0", REPORT, False),
        ("1.0rc1+site.2", REPORT, False),
    ],
)
def test_only_a_known_release_before_the_last_is_older(version, report, is_older):
    assert PeerRecord("cms", version=version, compared=report).is_older is is_older
