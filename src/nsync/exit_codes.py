"""Names the exit codes of all commands. Scripts rely on them (docs/operator/reference.md)."""

OK = 0
FAILED = 1
"""Tells that the command failed. Its text says why, and what to do."""
USAGE = 2
"""Tells that the command was called in a wrong way. Click ends with it."""
UNFINISHED = 3
"""Tells that work remains: the node is behind, or the command must be run again."""
ATTENTION = 4
"""Tells that an operator must decide or fix something, or that the answer is no."""
UNREACHABLE = 5
"""Tells that a peer or an instance does not answer."""
INTERRUPTED = 130
"""Tells that Ctrl-C ended the command."""
