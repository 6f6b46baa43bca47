"""Runs the `nsync` command within this process.

This is for commands that do not read Rucio's configuration and do not need a process of their own.
"""

from __future__ import annotations

import io
import sys
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from subprocess import CompletedProcess
from unittest import mock

from nsync.cli.main import main


def run(*arguments: str | Path) -> CompletedProcess[str]:
    """Runs a command. Returns its exit code and what it printed, as if it had been a process."""
    command = ["nsync", *map(str, arguments)]
    code: object = 0
    with (
        redirect_stdout(io.StringIO()) as out,
        redirect_stderr(io.StringIO()) as err,
        mock.patch.object(sys, "argv", command),
        mock.patch("nsync.cli.main.ONLY_READING", ()),  # lazy imports would stay on for all later tests
    ):
        try:
            main()
        except SystemExit as end:
            code = end.code
    return CompletedProcess(command, int(code or 0) if not isinstance(code, str) else 1, out.getvalue(), err.getvalue())
