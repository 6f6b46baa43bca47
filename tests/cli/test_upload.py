"""Tests what `nsync upload` prints while it works."""

import sys

from nsync.cli import progress
from tests.support import cli
from tests.support.waiting import wait_until


class SlowClient:
    def upload(self, *arguments, progress, **options):
        progress("sending", 0, 3)
        progress("sending", 2, 3)
        wait_until(lambda: "Progress: sending, 2 of 3 files" in sys.stderr.getvalue(), "the progress is shown")


def test_progress_is_shown_without_a_terminal(monkeypatch):
    monkeypatch.setattr(progress, "LINE_EVERY_S", 0.01)
    monkeypatch.setattr("nsync.client.client.NsyncClient", SlowClient)
    done = cli.run("upload", "--rse", "DISK", "s:d", "run1")
    assert (done.returncode, done.stdout) == (0, "in s:d now: run1 (3 files)\n")
