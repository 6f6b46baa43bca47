"""Tests that only the repairs and the readers of old formats know a release that is not served."""

from __future__ import annotations

import re
from pathlib import Path

import nsync
from nsync.store.peers.peer_record import OLDEST_SERVED

SOURCE = Path(nsync.__file__).parent
_RELEASE = re.compile(r"(?<![\d.])0[._](\d+)[._]\d+(?!\.?\d)")
_IN_WORDS = re.compile(
    r"\b(old|older|earlier|former|previous) (release|nsync|node|follower|client|server|script|program)s?\b"
    r"|releases? (up to 0|with fewer|without an anchor)",
    re.IGNORECASE,
)

REPAIRS = {
    "rucio_bridge/upgrades/": "the repairs of stored data",
    "store/migrations/": "the migrations of the tables",
    "follower/upgrade.py": "the follower has no nsync tables and uses only the public API, so it has its own repair",
    "follower/__init__.py": "it lists that repair",
    "store/charter_upgrade.py": "it must run before a node can start, and may need the operator's decision",
    "core/charter/unanchored.py": "the old rules, with which `charter_upgrade` compares",
    "instance/open.py": "it starts `charter_upgrade`",
    "rucio_bridge/capture/triggers.py": "each installation replaces the triggers that differ",
    "monitoring/checks/data.py": "it reports what a repair has found",
    "monitoring/checks/table.py": "the advice for that report",
}
READERS_OF_SIGNED_DATA = {
    "core/namespace/": "the readers of logs, which are never rewritten",
    "core/catalogue/collections.py": "a merge rule that old logs need",
    "core/charter/amendments.py": "votes count only for the same document, whichever release has made it",
    "core/charter/open_orders.py": "all releases must choose the same charter",
    "core/charter/redactions.py": "all releases must accept the same charters",
    "federation/revocations.py": "a manifest may give one position to several keys",
    "federation/setup_options.py": "a manifest may have a malformed address",
    "rucio_bridge/copies/definition.py": "a log may lack the hold state",
    "rucio_bridge/incoming/removals.py": "a log may have a withdrawal that is only a retraction",
    "rucio_bridge/outgoing/sharing.py": "a log may have a late link, which a close must not accept",
}
# The repairs run in a node with a Rucio. A program with a database of its own has no such node.
UPGRADES_OF_ANY_DATABASE = {
    "namespace.py": "`open` starts the migrations",
    "library/database.py": "it starts `Transaction.upgrade`",
    "store/transaction.py": "it derives the catalogue anew when the rules have changed",
    "store/catalogue/changes.py": "an entry that only gains fields by that is no change",
    "store/documents.py": "the stored hash of a charter may lack its redactions, and the anchor may be missing",
    "store/records/index.py": "an index without facets is filled again",
    "store/federation_id.py": "stored segments may be of two federations",
}
READERS_OF_STORED_DATA = {
    "crdt/delta.py": "pickles in the files of programs, which no repair can reach",
    "library/repeats.py": "the outcome of a program's last `publish`",
    "preservation/verify/progress.py": "commands read these stored checks before a node has run any repair",
    "rucio_bridge/copies/tables.py": "commands read these stored counts before a node has run any repair",
    "store/peers/running_nodes.py": "commands read a node's record before the new node has written one",
    "store/join_requests.py": "a stored request may be unchecked, and only an operator may decide on it",
    "core/charter/requests.py": "it checks such a request",
    "rucio_bridge/status/parked.py": "several hidden DIDs may share a batch, and programs may accept that of twins",
    "follower/state.py": "a stored position may have a key that is no longer used",
    "store/comparisons.py": "commands read these stored results before a node has compared again",
    "store/redaction/": "the values of an old redaction are gone, so its fingerprints cannot be made again",
    "importing/records/entries.py": "only the next import has the source that tells which addresses were taken",
    "importing/records/mapping.py": "only the next import has the source that tells which files were joined",
    "importing/writer/protocols.py": "only the next import has the source that tells which protocols it stated",
    "importing/writer/rses.py": "only the next import has the source that tells which attributes it stated",
}
MAY_KNOW = {
    **REPAIRS,
    **READERS_OF_SIGNED_DATA,
    **UPGRADES_OF_ANY_DATABASE,
    **READERS_OF_STORED_DATA,
    "store/peers/peer_record.py": "the one predicate for older peers",
    "web/guests/login.py": "one header keeps older servers from giving out tokens that would leak",
}


def names_an_old_release(text: str) -> bool:
    """Tells whether a text has the number of a release that is not served, or speaks of one."""
    oldest_minor = int(OLDEST_SERVED.split(".")[1])
    if any(0 < int(minor) < oldest_minor for minor in _RELEASE.findall(text)):
        return True
    in_one_line = re.sub(r"[\s#]+", " ", text)
    return _IN_WORDS.search(in_one_line) is not None


def naming_old_releases() -> set[str]:
    paths = (path for path in SOURCE.rglob("*.py") if names_an_old_release(path.read_text(encoding="utf-8")))
    return {path.relative_to(SOURCE).as_posix() for path in paths}


def test_an_old_release_is_found_by_its_number_and_in_words() -> None:
    assert names_an_old_release("as nsync 0.3.0 has stored it")
    assert names_an_old_release("# An earlier\n    # release has stored fewer.")
    assert not names_an_old_release(f"A server of {OLDEST_SERVED} ignores the older version of a record.")


def test_no_other_code_names_an_old_release() -> None:
    """If this fails, make the code a step of `rucio_bridge.upgrades`, or delete it. List it
    above only if no such step can do its work. If a served release needs it, name that release."""
    found = naming_old_releases()
    assert {path for path in found if not path.startswith(tuple(MAY_KNOW))} == set()
    assert [place for place in MAY_KNOW if not any(path.startswith(place) for path in found)] == []


def test_only_the_worker_starts_repairs() -> None:
    importing = re.compile(r"(?m)^from nsync\.rucio_bridge(\.upgrades| import .*\bupgrades\b)")
    outside = (path for path in SOURCE.rglob("*.py") if path.parent.name != "upgrades")
    found = {path.relative_to(SOURCE).as_posix() for path in outside if importing.search(path.read_text("utf-8"))}
    assert found == {
        "rucio_bridge/node/worker.py",
        "monitoring/checks/data.py",
    }  # which reports what one has found
