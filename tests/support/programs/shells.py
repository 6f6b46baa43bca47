"""Types commands into a shell, as the users and operators of a testbed do.

The shell is real, with its variables and quotes. Only `nsync` and `rucio` are forked from warm
processes (nsync.testbed.fork_server), which saves two seconds of processor time for each
command.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from types import TracebackType

from nsync.cli.main import COMMANDS
from nsync.testbed import fork_server
from tests.support.programs import forked_command

END = "--- exit code "

_FUNCTIONS = """
warm() {{ {python} -IS {program} "$@"; }}
rucio() {{ warm {client} {bin}/rucio "$@"; }}
nsync() {{
    case $1 in
        {operators}) warm {server} {bin}/nsync "$@" ;;
        *) warm {client} {bin}/nsync "$@" ;;
    esac
}}
python() {{ {python} "$@"; }}
exec 2>&1
"""
"""Operators' commands find the configuration of the server by themselves, as they do for people."""


class Shell:
    """Keeps a shell open in `directory`. It ends with the block."""

    def __init__(self, client: Mapping[str, str], server: Mapping[str, str], directory: Path) -> None:
        """`client` and `server` are the environments of an instance."""
        self._bash = subprocess.Popen(
            ["bash", "--norc", "--noprofile"],
            env=client,
            cwd=directory,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        sockets = {"client": fork_server.socket_for(client), "server": fork_server.socket_for(server)}
        operators = "|".join(name for name, row in COMMANDS.items() if row.extra == "rucio")
        program, bin_ = forked_command.__file__, Path(sys.executable).parent
        self._write(_FUNCTIONS.format(python=sys.executable, program=program, bin=bin_, operators=operators, **sockets))

    def __enter__(self) -> Shell:
        return self

    def __exit__(
        self, type_: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._bash.communicate()  # this closes its standard input

    def type(self, command: str) -> tuple[str, int]:
        """Runs a command. Returns what one sees, and the exit code."""
        self._write(f"{{ {command}\n}} < /dev/null\nprintf '\\n%s%s\\n' '{END}' $?\n")
        seen = []
        assert self._bash.stdout is not None
        for line in self._bash.stdout:
            if line.startswith(END):
                return "".join(seen), int(line[len(END) :])
            seen.append(line)
        raise AssertionError(f"the shell has ended: {command}\n{''.join(seen)}")

    def _write(self, text: str) -> None:
        assert self._bash.stdin is not None
        self._bash.stdin.write(text)
        self._bash.stdin.flush()
