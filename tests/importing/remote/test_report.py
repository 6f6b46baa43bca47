"""Tests the counts of a round of an import."""

from __future__ import annotations

from nsync.core.namespace.keys import Did
from nsync.importing.remote.report import FAILED, RoundReport
from nsync.importing.writer.items import REFUSED, ImportOutcome


def test_a_did_that_fails_twice_counts_once_and_both_reasons_are_told():
    told = []
    report, did = RoundReport(told.append), Did("atlas", "run")
    report.fail(did, "no state")
    report.add(ImportOutcome(did, FAILED, notes=((FAILED, "no files"),)))
    assert report.results[FAILED] == 1
    assert [reason for outcome in told for _, reason in outcome.notes] == ["no state", "no files"]


def test_a_failure_does_not_hide_a_refusal():
    report, did = RoundReport(lambda _: None), Did("atlas", "run")
    report.fail(did, "no state")
    report.add(ImportOutcome(did, REFUSED))
    assert report.results[REFUSED] == 1
