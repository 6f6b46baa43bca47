"""Lists how nsync 0.2.0 lost, overwrote or misreported data. The property of any values must find
each of these."""

from __future__ import annotations

import json

from nsync.core.catalogue import inventory, large_fields
from nsync.core.namespace import canonical_json
from nsync.monitoring import headline
from nsync.rucio_bridge.capture import stale
from nsync.rucio_bridge.capture.drained_names import DrainedNames
from nsync.rucio_bridge.completeness.inspection import _Inspection
from nsync.rucio_bridge.outgoing import statements, withholding
from nsync.rucio_bridge.status.changed_fields import ChangedFields
from nsync.rucio_bridge.sums.table import ChangedRanges
from tests.models.planted.faults import Fault, function, method, whole_entry, wrapped

SUMS = "rucio_bridge.sums.test_sums::test_files_in_sheets_and_runs_mark_their_ranges"
DRAINED = "rucio_bridge.capture.test_stale::test_a_drain_marks_sheets_runs_and_single_facts"
KNOWN = "rucio_bridge.values.test_any_values::test_a_known_history"


def _overwrites(at_origin: bool):
    return wrapped(
        ChangedFields,
        "__init__",
        lambda init: (
            lambda self, tx, is_captured, _: init(
                self, tx, is_captured, whole_entry if is_captured == at_origin else None
            )
        ),
    )


def _rounded(digits):
    return int(digits) if abs(int(digits)) < 1 << 63 else float(digits)


PRIVATE_VALUE_FAULTS = [
    Fault(
        "a grantee's edit is written over private values",
        method(ChangedFields, "_with_private_values", lambda self, targets, rows: targets),
        "rucio_bridge.values.test_private_values::test_private_values_stay_whole_and_at_home_in_random_histories[first]",
    )
]

WHOLE_FAULTS = [
    *PRIVATE_VALUE_FAULTS,
    Fault("the catalogue is written over the row at the origin", _overwrites(True), f"{KNOWN}[odd values]"),
    Fault("all fields are written at a peer", _overwrites(False), f"{KNOWN}[a note]"),
    Fault(
        "what cannot be shared is dropped in silence",
        method(withholding.WithheldList, "replace", lambda *_, **__: None),
        f"{KNOWN}[odd values]",
    ),
    Fault(
        "a large value is not shown",
        function(large_fields.merged, lambda *_, **__: ({}, [])),
        f"{KNOWN}[a large document]",
    ),
    Fault(
        "a long number is rounded",
        method(canonical_json, "_AS_STORED", json.JSONDecoder(parse_int=_rounded)),
        f"{KNOWN}[a long number]",
    ),
    Fault(
        "keys beyond the limit push others out",
        function(withholding.beyond_the_limit, lambda *_: set()),
        f"{KNOWN}[too many keys]",
    ),
    Fault(
        "a file outside the prefixes is left out in silence",
        function(statements._withheld_listing, lambda *_: []),
        f"{KNOWN}[a file outside]",
    ),
    Fault(
        "every file counts as readable",
        method(_Inspection, "_add_unreadable", lambda *_: None),
        f"{KNOWN}[a bad replica]",
    ),
    Fault("a run marks no sums", method(ChangedRanges, "add_files", lambda *_: None), SUMS),
    Fault("a sheet marks no sums", method(ChangedRanges, "add_sheet", lambda *_: None), SUMS),
    Fault("a drain does not list its sheets", method(DrainedNames, "add_sheet", lambda *_: None), DRAINED),
    Fault("a drain does not list its runs", method(DrainedNames, "add_run", lambda *_, **__: None), DRAINED),
    Fault("a drain does not list single facts", method(DrainedNames, "add_facts", lambda *_: None), DRAINED),
    Fault("written rows mark nothing", function(stale.mark_changes, lambda _: None), SUMS),
    Fault("all rows count as equal", function(inventory._digest, lambda _: 0), f"{KNOWN}[an edit]"),
    Fault("a peer's word is not asked for", function(headline._at_peers, lambda _: []), f"{KNOWN}[an edit]"),
]
