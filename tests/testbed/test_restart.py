"""Tests the restart of a service that was forked from a warm process."""

from __future__ import annotations

import threading

import psutil
import pytest

from nsync.testbed import control, layout, status
from tests.support.testbeds import running

pytestmark = [pytest.mark.servers, pytest.mark.long]


def test_a_killed_service_starts_although_its_exit_code_is_reported_late(tmp_path):
    with running(layout.plan(tmp_path, 1)):
        bed = layout.load(tmp_path)
        reporter = psutil.Process(bed.run.children["atlas"]["node"].pid).parent()
        assert reporter != psutil.Process()
        reporter.suspend()
        resuming = threading.Timer(2, reporter.resume)
        resuming.start()
        try:
            control.kill(bed, "atlas", "node")
            control.start(bed, "atlas", "node")
        finally:
            resuming.join()
        assert status.answers(bed.instance("atlas").urls["node"])
