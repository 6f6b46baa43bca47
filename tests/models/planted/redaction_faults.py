"""Lists the planted faults of redaction (R5.10)."""

from __future__ import annotations

from nsync.core.log import segment
from nsync.core.namespace import blanks
from nsync.importing.writer import parts
from nsync.store.redaction import barred, blanking, coverage, fingerprints, old_values
from tests.models.planted.faults import Fault, function, method, wrapped

TESTS = "property.test_redaction"
HISTORY = "models.histories.test_redaction_histories::test_a_history_keeps_the_promises"


class _NoDeriver:
    def __init__(self, _catalogue):
        self.changed_keys = set()

    def run(self):
        pass


def _only_small_values(original):
    return lambda key, value: value if type(value) is tuple else original(key, value)


def _unredacted(frame, redactions=None, original=segment.decode_frame):
    return original(frame)


def _only_after_the_vote(original):
    return lambda catalogue, statements: original(catalogue, statements) if catalogue.charter.version > 1 else []


def _nothing_remains(original):
    return lambda *arguments: original(*arguments)._replace(remaining=[])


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
    Fault(
        "an import keeps a copy of a document",
        function(parts.remembered, lambda _key, value: value),
        f"{HISTORY}[import]",
    ),
    Fault(
        "a redacted value passes for one that no log has stated",
        method(fingerprints, "add_removed", lambda *_: None),
        f"{HISTORY}[equal file]",
    ),
    Fault(
        "a value is barred only after the vote",
        wrapped(barred, "among", _only_after_the_vote),
        f"{HISTORY}[vote waits]",
    ),
    Fault(
        "a document is barred only as a whole",
        method(barred, "_document_in", lambda *_: None),
        f"{HISTORY}[old source]",
    ),
    Fault(
        "a member is done although a further value is in the logs",
        wrapped(coverage, "of", _nothing_remains),
        f"{HISTORY}[absent grantee]",
    ),
]
