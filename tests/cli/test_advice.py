"""Tests each advice of `nsync status` and `nsync doctor`: the problem is provoked, the printed text
is run, and then the problem has ended and nothing is lost.

The table of cases is in tests/support/advice. Each leaves its federation sound for the next one.
"""

from __future__ import annotations

import signal
from contextlib import ExitStack

import pytest

from nsync.core.charter import amendments
from nsync.monitoring.checks.table import CHECKS
from nsync.store import documents
from nsync.store.sql.transactions import writing
from tests.support.advice import data_cases, federation_cases, installation_cases  # noqa: F401 - they fill CASES
from tests.support.advice.bed import CASES, Bed
from tests.support.advice.printed import Printed

pytestmark = [pytest.mark.postgres, pytest.mark.timeout(600)]

WITHOUT_A_COMMAND = {
    *("unsuitable-database", "clone", "public-differs", "corrected-log", "listed-by-rucio", "misnamed-rse"),
    *("closed-rse", "token-rse", "no-istape", "unlisted-rse", "erased", "held-record", "rucio-release"),
    *("unshared-metadata", "absent-scope", "pooler", "open-redirect", "peer-stalled", "unknown-state"),
    *("unguarded-server", "unexamined-rules", "untested-rucio"),
    "overlapping-rse",
    *("redaction", "late-redaction", "redacted-row"),
    *("server-down", "storage-down", "not-probed"),
}
WITH_PIP = {"mixed-releases"}
"""Its command installs packages, so tests/library/test_installation.py runs it."""
WITH_UPLOAD = {"named-in-document"}
"""Its command needs a server, so tests/web/test_withdrawn_files.py runs it."""


class Beds:
    """Keeps a federation for as long as it is sound."""

    def __init__(self, make):
        self._make, self._opened, self._bed = make, ExitStack(), None

    def take(self, is_new):
        if is_new or self._bed is None:
            self.close()
            self._bed = self._make(self._opened)
        bed, self._bed = self._bed, None
        bed.seen = []
        return bed

    def give_back(self, bed):
        self._bed = bed

    def close(self):
        self._opened.close()


@pytest.fixture(scope="module")
def beds(postgres_server, rucio_on_postgres, tmp_path_factory):
    made = Beds(lambda opened: Bed(postgres_server, rucio_on_postgres, tmp_path_factory.mktemp("advice"), opened))
    yield made
    made.close()


def test_each_problem_with_a_command_has_a_case():
    assert {code for case in CASES for code in case.codes} == CHECKS.keys() - WITHOUT_A_COMMAND - WITH_PIP - WITH_UPLOAD
    assert not any(CHECKS[code].fix for code in WITHOUT_A_COMMAND)


@pytest.mark.parametrize(
    "case",
    [
        pytest.param(case, id=case.play.__name__, marks=[pytest.mark.long] if case.is_slow else [])
        for case in sorted(CASES, key=lambda case: case.is_alone)
    ],
)
def test_the_printed_advice_ends_the_problem_and_loses_nothing(beds, case):
    bed = beds.take(is_new=case.is_alone)
    case.play(bed)
    assert {code for _, code in bed.seen} >= set(case.codes)
    bed.require_sound()
    if not case.is_alone:
        beds.give_back(bed)


_NOTE_ENDS = """
    CREATE TABLE ends (process text);
    CREATE RULE ends AS ON INSERT TO nsync_node WHERE NEW.ended DO ALSO INSERT INTO ends VALUES (NEW.process)
"""


@pytest.mark.long
def test_a_node_that_restarts_with_a_new_manifest_is_not_taken_for_down(beds):
    bed = beds.take(is_new=False)
    installation_cases.as_dba(bed.cms, _NOTE_ENDS)
    starts = bed.cms.node.said().count("listens on")
    bed.atlas.says("init", "--yes", "--rucio", "https://restart.atlas.invalid")
    bed.wait(lambda: bed.cms.node.said().count("listens on") > starts, bed.said)
    assert bed.cms.query("SELECT * FROM ends") == []
    bed.cms.stop()
    assert len(bed.cms.query("SELECT * FROM ends")) == 1
    bed.cms.serve()
    beds.give_back(bed)


@pytest.mark.long
def test_a_command_starts_again_if_a_manifest_takes_effect_meanwhile(beds):
    bed = beds.take(is_new=False)
    atlas = bed.atlas
    atlas.stop()
    known = atlas.known()
    entry = {**amendments.instance_entry(known, "atlas", "atlas"), "rucio": "https://retry.atlas.invalid"}
    atlas.learn(amendments.manifest_with(known, "atlas", entry).with_signature(atlas.root))
    with writing(atlas.engine) as connection:
        command = atlas.start("grant", "add", "cms", "atlas.again", "write")
        bed.wait(lambda: atlas.query("SELECT 1 FROM pg_locks WHERE NOT granted"), command.said)
        documents.put_in_effect(connection, "atlas")
    assert command.ended() == 0, command.said()
    assert "The membership has changed" in command.said(), command.said()
    assert atlas.says("grant", "list", "--json").count("atlas.again") == 1
    atlas.serve()
    beds.give_back(bed)


@pytest.mark.long
def test_leaving_waits_for_the_counts_and_removing_names_what_stays_public(beds):
    bed = beds.take(is_new=True)
    mirrored = bed.mirrored()
    bed.atlas.node.send(signal.SIGSTOP)
    new = bed.publish()
    leaving = bed.atlas.start("leave", "--yes")
    bed.wait(lambda: "waiting until the node has counted" in leaving.said(), leaving.said)
    bed.atlas.node.send(signal.SIGCONT)
    assert leaving.ended() == 0, leaving.said()
    without_copy, _, unverified = leaving.said().partition("NO OTHER COPY IS VERIFIED")
    assert new.did in without_copy
    assert mirrored.did not in without_copy
    assert mirrored.did in unverified
    assert "cannot tell" not in leaving.said()

    bed.cms.stop()
    said = Printed(bed.cms, bed.cms.says("bridge", "remove", "--data", "--tables", "--yes"))
    assert f"1 PUBLIC DID of other organisations, such as {mirrored.did}" in said
    said.paste("rucio opendata")
    assert bed.cms.shows(mirrored.scope) == set()
