"""Tests the fields that stand beside the texts which 0.8.0 reads, against the code of 0.8.0."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from types import SimpleNamespace

import pytest
from sqlalchemy import create_engine

from nsync import Namespace, NoEffectWarning, SigningKey, attach, trial_charter
from nsync.cli.query import _fail_if_unanswered
from nsync.core.log.heads import PeerStatusReport
from nsync.store import schema
from nsync.store.parked_codes import ReasonCode, code_from_peer
from nsync.store.peers.peer_record import PeerRecord
from nsync.store.peers.peer_table import PeerTable
from nsync.transport.protocol.headers import decode_status_report, encode_status_report
from nsync.web.query import other_instances
from tests.support import released
from tests.support.released import RELEASE_0_8

REASON = f"{'x' * 130}; cms must change it"
NAMES = [f"site{number}" for number in range(60)]
FULL = PeerStatusReport(
    *(bytes(16), 0, 0, 0, ()),
    parked=tuple((f"{name} 1-2", REASON) for name in NAMES),
    parked_codes=tuple((f"{name} 1-2", "bad-value") for name in NAMES),
    parked_authors=tuple(NAMES),
)


def at_0_8(program: str, *arguments: object) -> object:
    return json.loads(released.python(RELEASE_0_8, f"import json, sys\n{program}", *arguments))


def test_a_full_report_has_the_code_of_the_callers_batch_for_both_releases() -> None:
    header = encode_status_report(FULL.for_caller(SimpleNamespace(name="site59", keys=())))
    report = decode_status_report(header)
    assert 20 < len(report.parked) == len(report.parked_codes) == len(report.parked_authors) < len(NAMES)
    assert report.parked_of("site59") == (("site59 1-2", ""), "bad-value")
    program = """from nsync.transport.protocol.headers import decode_status_report
print(json.dumps(decode_status_report(sys.argv[1]).parked_of("site59")))"""
    assert at_0_8(program, header) == [["site59 1-2", ""], "bad-value"]


def test_a_full_report_of_0_8_is_understood_by_its_texts() -> None:
    program = """from nsync.transport.protocol.headers import PeerStatusReport, encode_status_report
parked, codes = (tuple(map(tuple, pairs)) for pairs in json.loads(sys.argv[1]))
print(json.dumps(encode_status_report(PeerStatusReport(bytes(16), 0, 0, 0, (), parked, codes))))"""
    report = decode_status_report(at_0_8(program, json.dumps([FULL.parked[:12], FULL.parked_codes[:12]])))
    assert report.parked_of("site8") == (("site8 1-2", REASON), "")
    assert code_from_peer("", REASON) is ReasonCode.BAD_VALUE


def test_the_author_of_a_batch_counts_and_not_its_name() -> None:
    report = FULL._replace(parked=(("atlas 1-2", "why"),), parked_codes=(), parked_authors=("cms",))
    report = decode_status_report(encode_status_report(report))
    assert report.parked_of("cms") == (("atlas 1-2", "why"), "")
    assert report.parked_of("atlas") == (None, "")


def test_a_server_of_0_8_reads_the_records_of_peers_that_have_the_new_fields(tmp_path: Path) -> None:
    engine = create_engine(url := f"sqlite:///{tmp_path}/peers.db")
    schema.peer.metadata.create_all(engine)
    record = PeerRecord("cms", failures=1, reason="any words", refusal="other words", compared=FULL)
    PeerTable(engine).save([record])
    assert PeerTable(engine).load() == [record]
    engine.dispose()
    program = """from sqlalchemy import create_engine
from nsync.store.peers.peer_table import PeerTable
(record,) = PeerTable(create_engine(sys.argv[1])).load()
print(json.dumps([record.reason, record.compared.parked_of("site0")[1]]))"""
    assert at_0_8(program, url) == ["any words", "bad-value"]


def test_a_call_that_0_8_has_published_can_be_repeated(tmp_path: Path) -> None:
    program = """import warnings
from nsync import *
key = SigningKey(bytes(32))
opened = Namespace.open(sys.argv[1], trial_charter({"lab": key}), key)
with opened, warnings.catch_warnings(record=True) as told:
    opened.publish(attach("lab:d", "lab:f"))
print(json.dumps(told[0].message.reasons))"""
    reasons = at_0_8(program, url := f"sqlite:///{tmp_path}/lab.db")
    key = SigningKey(bytes(32))
    with Namespace.open(url, trial_charter({"lab": key}), key) as lab, pytest.warns(NoEffectWarning) as told:
        lab.publish(attach("lab:d", "lab:f"), strict=False)
    assert told[0].message.reasons == reasons


def test_a_query_that_timed_out_gets_its_advice_between_both_releases(monkeypatch, capsys) -> None:
    async def never(get: object) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(other_instances, "ANSWER_S_MAX", 0.01)
    received, _ = asyncio.run(other_instances._ask(None, other_instances.Question("", "", never)))
    ours = other_instances.reply_in(received).state()
    program = """import contextlib, io
from nsync.cli.query import _fail_if_unanswered
from nsync.peer_texts import NO_ANSWER_IN
with contextlib.suppress(SystemExit), contextlib.redirect_stderr(io.StringIO()) as said:
    _fail_if_unanswered({"cms": json.loads(sys.argv[1])}, "files")
print(json.dumps([said.getvalue(), f"{NO_ANSWER_IN} 4 s"]))"""
    said, theirs = at_0_8(program, json.dumps(ours))
    assert "use nsync files" in said

    states = {"new": {**ours, "problem": "any words"}, "old": {"problem": theirs}, "not": {**ours, "timed_out": False}}
    with pytest.raises(SystemExit):
        _fail_if_unanswered(states, "files")
    assert ["use nsync files" in line for line in capsys.readouterr().err.splitlines()] == [True, True, False]
