"""Lists the planted faults of redaction (R5.10)."""

from __future__ import annotations

from nsync.core.log import segment
from nsync.core.namespace import blanks
from nsync.store.redaction import blanking, old_values
from tests.planted.faults import Fault, function, method, wrapped

TESTS = "property.test_redaction"


class _NoDeriver:
    def __init__(self, _catalogue):
        self.changed_keys = set()

    def run(self):
        pass


def _only_small_values(original):
    return lambda key, value: value if type(value) is tuple else original(key, value)


def _unredacted(frame, _redactions=None, original=segment.decode_frame):
    return original(frame)


REDACTION_FAULTS = [
    Fault(
        "an order may blank a value that is shown",
        method(old_values, "_staying", lambda *_: ()),
        f"{TESTS}::test_a_voter_refuses_an_order_that_blanks_a_value_which_is_shown",
    ),
    Fault(
        "the catalogue keeps a redacted value",
        method(blanking, "Deriver", _NoDeriver),
        f"{TESTS}::test_a_member_that_lacks_the_correction_shows_the_value_no_longer",
    ),
    Fault(
        "a redaction leaves the parts of large values",
        wrapped(blanks, "blank", _only_small_values),
        f"{TESTS}::test_a_member_that_lacks_the_correction_shows_the_value_no_longer",
    ),
    Fault(
        "a new member stores a redacted value",
        function(segment.decode_frame, _unredacted),
        f"{TESTS}::test_a_relay_can_change_nothing_else_of_a_redacted_segment",
    ),
]
