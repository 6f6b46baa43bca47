"""Tests what the last release does with something new in a log (docs/compatibility.md)."""

from __future__ import annotations

import json
from typing import Any

from nsync import dataset
from nsync.core.charter.charter import author_id
from nsync.core.log.segment import EMPTY, Tip, build_changeset
from nsync.core.namespace import codec
from nsync.core.namespace.keys import Attribute, Did, to_wire
from nsync.core.namespace.names import core_statement
from nsync.core.namespace.ops import GRANT_KIND, STATEMENTS_KIND, encode_op
from nsync.crdt.clock import Stamp
from nsync.federation import founding
from tests.support import released
from tests.support.fixed_keys import CHARTER, KEYS

NEW_OPS = {
    "field": (STATEMENTS_KIND, (to_wire(Attribute(Did("atlas", "before"), "of_the_future")), 1)),
    "kind of op": (99, "atlas", "before"),
    "kind of key": (STATEMENTS_KIND, ((99, "atlas", "before"), True)),
    "verb": (GRANT_KIND, "cms", "atlas", "", ("own",), None),
}

RECEIVE = """
import json, sys
from nsync import Namespace
from tests.support.fixed_keys import CHARTER

results = {}
for name, frames in json.loads(sys.argv[1]).items():
    with Namespace.open("sqlite://", CHARTER) as relay, Namespace.open("sqlite://", CHARTER) as member:
        receipts = [relay.log.receive([bytes.fromhex(frame)], "atlas") for frame in frames]
        member.pull(relay)
        results[name] = {
            "shown": sorted(did.name for did, _ in member.dids()),
            "complains": any(receipt.invalid for receipt in receipts) or bool(member.conflicts()),
        }
print(json.dumps(results))
"""
"""Gives each log to a store, and prints what another one shows that pulls from it."""


def log_with(op: tuple[Any, ...]) -> list[str]:
    """Returns the frames of three changesets in hex: a dataset, `op`, and another dataset."""
    key, tip, frames = KEYS["atlas"], EMPTY, []
    before, after = (encode_op([core_statement(dataset(name))]) for name in ("atlas:before", "atlas:after"))
    ops = (before, codec.encode(op), after)
    for seq, raw in enumerate(ops, 1):
        stamp = Stamp(1_700_000_000_000 + seq, 0)
        (segment,) = build_changeset(
            [raw],
            federation=CHARTER.federation,
            author=author_id(key.public),
            tip=tip,
            stamp=stamp,
            deps=(),
            sign=key.sign,
        )
        tip = Tip(seq, segment.hash, stamp, 0)
        frames.append(segment.frame.hex())
    return frames


def test_the_last_release_skips_new_fields_and_kinds_of_ops_and_stops_at_new_keys_and_verbs() -> None:
    logs = {name: log_with(op) for name, op in NEW_OPS.items()}
    results = json.loads(released.python(released.LAST_RELEASE, RECEIVE, json.dumps(logs)))
    skips = {"shown": ["after", "before"], "complains": False}
    stops = {"shown": ["before"], "complains": True}
    assert results == {"field": skips, "kind of op": skips, "kind of key": stops, "verb": stops}


READ_CHARTER = """
import sys
from nsync.core.charter import documents
from nsync.core.charter.known_documents import KnownDocuments
from nsync.signing import verify

known, refused = KnownDocuments().with_documents([documents.decode(sys.argv[1])], verify)
print(known.federation.hex(), len(refused))
"""


def test_the_last_release_reads_the_charter_of_a_founders_second_federation():
    root = KEYS["atlas"]
    founder = founding.organisation_entry("atlas", [root.public.hex()], ["atlas"], [])
    charter = founding.first_charter(None, founder, after=CHARTER.federation.hex()).with_signature(root)
    assert released.python(released.LAST_RELEASE, READ_CHARTER, charter.text()).split() == [charter.hash.hex(), "0"]
