"""Tests the exit code of `nsync did withdraw`."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from nsync.cli import withdraw
from nsync.rucio_bridge.withdrawal.withdrawing import Withdrawn
from tests.support import cli


@pytest.mark.parametrize(
    ("options", "is_shared", "code"), [([], False, 0), ([], True, 1), (["--json"], True, 1), (["--undo"], True, 0)]
)
def test_a_withdrawal_fails_while_its_did_is_shared(options, is_shared, code, monkeypatch):
    results = {"atlas:d1": Withdrawn(is_shared, (), holds_shared=True)}
    taking = SimpleNamespace(withdraw=lambda *_: results, undo=lambda: results, staying=dict, names_a_twin=bool)
    monkeypatch.setattr(withdraw, "library", SimpleNamespace(taking_back=SimpleNamespace(of=lambda *_: taking)))
    done = cli.run("did", "withdraw", "atlas:d1", *options)
    assert done.returncode == code
    assert ("nsync explain atlas:d1" in done.stderr) == bool(code)
