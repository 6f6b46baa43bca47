"""Names the exit codes of all commands. Scripts rely on them (docs/reference/codes.md)."""

OK = 0
"""The command succeeded, or found nothing wrong."""
FAILED = 1
"""The command failed. The message says why, and what to do."""
USAGE = 2
"""The arguments or options are wrong."""
UNFINISHED = 3
"""Work remains: the node is still catching up, or the command must be run again."""
ATTENTION = 4
"""An operator must decide or fix something, or the answer is no."""
UNREACHABLE = 5
"""The exchange with another instance failed, or a storage system is down."""
INTERRUPTED = 130
"""Ctrl-C interrupted the command."""
