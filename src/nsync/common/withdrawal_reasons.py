"""Reads the reason of a withdrawal, which signed logs hold in place of a field.

This is the only module that takes a message of nsync apart. Logs are never rewritten, so the words
that are named here must stay.
"""

REPLACED_IN = "replaced by a corrected file in "
"""The beginning of the reason with which an import withdraws a file."""


def is_correction(reason: str) -> bool:
    """Tells whether an import has signed the withdrawal with this reason, and not an operator."""
    return reason.startswith(REPLACED_IN)
