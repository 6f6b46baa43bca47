"""Tests which addresses of a Rucio server readers of other members pass by."""

from __future__ import annotations

import pytest

from nsync.monitoring.checks.installation import _why_not_used


@pytest.mark.parametrize(
    ("own", "other", "reason"),
    [
        ("https://a.example.org", "http://b.example.org", None),
        ("http://a.example.org", "http://b.example.org", None),
        ("http://127.0.0.1:1", "http://localhost:2", None),
        ("http://a.example.org", "https://b.example.org", "does not use TLS"),
        ("https://localhost", "https://b.example.org", "is an address of this host only"),
    ],
)
def test_an_address_that_others_do_not_use_is_named(own: str, other: str, reason: str | None) -> None:
    assert _why_not_used(own, [own, other]) == (reason and f"{own} {reason}")
