"""Reads the texts that peers and servers of 0.8.0 send, and that logs hold, in place of a field.

This is the only module that takes nsync's own messages or the name of a batch apart. Callers
prefer the field, if it is there. Programs of 0.8.0 read these texts from us too, so the parts that
are named here must stay.
"""

from __future__ import annotations

import re
from typing import Optional

# ---- in the status report of a peer

# A node of 0.8.0 leaves out the codes of parked facts when its report is full.
_ENDINGS_BY_CODE = {
    "own-storage": re.compile(r"else \S+ must change it$"),
    "bad-name": re.compile(r"or the schema here must allow it$"),
    "bad-value": re.compile(r"(must change it|must correct the replica)$"),
}


def code_of_parked(reason: str) -> Optional[str]:
    """Returns the code of a reason that the author of the parked fact can remove; None for any
    other reason."""
    for code, ending in _ENDINGS_BY_CODE.items():
        if ending.search(reason):
            return code
    return None


def is_batch_of(instance: str, batch: str) -> bool:
    """Tells whether a batch that a peer reports as parked came from `instance`."""
    return batch.startswith(f"{instance} ")


# ---- in a signed log

REPLACED_IN = "replaced by a corrected file in "
"""The beginning of the reason with which an import withdraws a file."""


def is_correction(reason: str) -> bool:
    """Tells whether an import has signed the withdrawal with this reason, and not an operator."""
    return reason.startswith(REPLACED_IN)


# ---- in the answer of a server

NO_ANSWER_IN = "no answer in"
"""The beginning of the `problem` of an instance that was too slow for a query."""

RENAME_YOUR_FILE = "; give your file"
"""The beginning of the advice with which a server refuses an upload under a name that is taken."""
RENAME_THE_VERSION = "a file never changes, so give this version of the record another name"
"""The advice in its place for a request with the field `record`, which 0.8.0 does not know."""


def is_too_slow(problem: str) -> bool:
    """Tells whether the `problem` of an instance is that it did not answer a query in time."""
    return problem.startswith(NO_ANSWER_IN)


def why_name_is_taken(message: str) -> Optional[str]:
    """Returns such a refusal without its advice; None for any other message."""
    cause, separator, _ = message.partition(RENAME_YOUR_FILE)
    return cause if separator else None
