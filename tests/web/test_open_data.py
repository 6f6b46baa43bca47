"""Tests what `/nsync/dids`, `nsync query` and Rucio's paths for guests show of open data."""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable, Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result
from rucio.common.config import get_config
from rucio.db.sqla.constants import OpenDataDIDState

from nsync.cli import query_text
from nsync.cli.query import query
from nsync.web.query import other_instances
from nsync.web.query.replies import Reply
from tests.support.web.described_server import FAR, FOREIGN, OPEN, VARIED, Described, described
from tests.support.web.guest_server import listening

__all__ = ["described"]  # a fixture

pytestmark = [pytest.mark.postgres, pytest.mark.parametrize("described", ["postgresql"], indirect=True)]

MUONS = {"state": "PUBLIC", "title": "Muons, <2012>", "home": "atlas", "doi": f"10.5072/{OPEN}.muons"}
LINE = f"{OPEN}:muons  DATASET  20 bytes  2 files  PUBLIC  home atlas  doi:{MUONS['doi']}  record 6004  Muons, <2012>"

Command = Callable[[str], Result]


@pytest.fixture(scope="module")
def url(described: Described) -> Iterator[str]:
    import_module("rucio.client")  # it reads the configuration anew, and would forget the options below
    with listening() as address:
        yield address


@pytest.fixture
def command(url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Command:
    """Runs `nsync query` as root of atlas. URL stands for the address of its server."""
    for option, value in {"rucio_host": url, "auth_host": url, "auth_token_file_path": f"{tmp_path}/token"}.items():
        monkeypatch.setitem(get_config()["client"], option, value)
    runner = CliRunner(env={"NSYNC_FROM": None, "XDG_CACHE_HOME": str(tmp_path)})
    return lambda line: runner.invoke(query, shlex.split(line.replace("URL", url)), catch_exceptions=False)


def states(lines: list[Any]) -> dict[str, Any]:
    return {line["name"]: line.get("state") for line in lines}


def cms_says(monkeypatch: pytest.MonkeyPatch, lines: list[Any]) -> None:
    monkeypatch.setattr(other_instances, "ask", lambda questions: {"cms": Reply(lines)})


# ---- the routes


@pytest.mark.parametrize("user", ["root", "guest"])
def test_records_and_what_is_in_suspended_ones_are_marked(described: Described, user: str) -> None:
    (line,) = described.lines(user, "/nsync/dids", scope=OPEN, name="muons")
    assert line.items() >= {**MUONS, "record_id": 6004}.items()
    assert described.lines(user, "/nsync/dids", scope=FAR, name="muons")[0]["home"] == "cms"
    stopped = dict.fromkeys(["stopped.f0", "stopped.f1"], "SUSPENDED")
    assert states(described.lines(user, "/nsync/dids", name="stopped*")) == {"stopped": "SUSPENDED", **stopped}
    assert states(described.lines(user, "/nsync/dids", scope=OPEN, name="muons.f0")) == {"muons.f0": None}
    for part in ("dids", "files", "replicas"):
        assert states(described.lines(user, "/nsync/did", scope=OPEN, name="stopped", part=part)) == stopped
    assert states(described.lines(user, "/nsync/did", scope=OPEN, name="stopped.f0")) == {"stopped.f0": "SUSPENDED"}


def test_a_suspension_shows_before_the_node_has_published_it(described: Described) -> None:
    described.atlas.set_open_data(VARIED, "d0", OpenDataDIDState.SUSPENDED)
    assert set(states(described.lines("guest", "/nsync/dids", scope=VARIED, name="d0*")).values()) == {"SUSPENDED"}


@pytest.mark.parametrize("form", ["{}", "https://doi.org/{}", " DOI: {}.", "<dx.doi.org/{}>"])
def test_a_doi_is_found_in_each_form(described: Described, form: str) -> None:
    doi = form.format(f"10.5072/{FOREIGN}.JETS")
    assert [(one["scope"], one["name"]) for one in described.lines("guest", "/nsync/dids", doi=doi)] == [(FAR, "jets")]
    assert described.lines("root", "/nsync/dids", doi=doi, name="m*") == []
    assert described.lines("root", "/nsync/dids", doi=doi, scope=OPEN) == []


def test_metadata_have_json_keys_and_the_document_but_nothing_private_for_guests(described: Described) -> None:
    def shown(user: str, name: str) -> dict[str, Any]:
        return dict(described.lines(user, "/nsync/did", scope=OPEN, name=name, part="meta")[0])

    assert shown("root", "jets")["json_metadata"] == {"energy": "13TeV", "tags": ["x", 3, True], "secret_key": 1}
    assert shown("guest", "jets")["json_metadata"] == {"energy": "13TeV", "tags": ["x", 3, True]}
    assert shown("guest", "muons")["document"]["collision_information"] == {"energy": "8TeV"}
    assert "secret" not in json.dumps(shown("guest", "muons"))


# ---- guests with Rucio's own client


@pytest.mark.parametrize("path", ["/opendata/dids", "/opendata/public/dids"])
def test_a_guest_reads_a_record_as_an_own_user_does_without_what_is_private(described: Described, path: str) -> None:
    own, guests = (described.get(user, f"{path}/{OPEN}/muons", meta="1", files="1").json for user in ("root", "guest"))
    assert own is not None
    assert guests is not None
    assert ("secret_note" in own["meta"]) == (path == "/opendata/dids")  # the other path needs no login
    own["meta"].pop("secret_note", None)
    del own["rule"]
    own["files_summary"] = {key: value for key, value in own["files_summary"].items() if "request" not in key}
    own["files_summary"]["extensions"].sort()
    assert guests == own
    assert len(guests["files"][0]["uris"]) == 1


def test_a_guest_gets_no_private_rse_that_the_listing_has(
    described: Described, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(get_config()["opendata"], "rse_expression", "DISK|HIDDEN")
    own, shown = (described.get(user, f"/opendata/dids/{OPEN}/muons", files="1").text for user in ("root", "guest"))
    assert "/hidden/" in own
    assert "file://" in shown
    assert "/hidden/" not in shown


@pytest.mark.parametrize(("path", "names"), [("dids", "jets muons stopped"), ("public/dids", "jets muons")])
def test_a_guest_sees_no_draft_and_no_withdrawn_did(described: Described, path: str, names: str) -> None:
    listed = json.loads(described.get("guest", f"/opendata/{path}").text)
    assert sorted(one["name"] for one in listed["dids"] if one["scope"] == OPEN) == names.split()
    assert listed["total"] == len(listed["dids"])
    assert json.loads(described.get("guest", f"/opendata/{path}", offset="1", limit="2").text) == {
        **listed,
        "offset": 1,
        "dids": listed["dids"][1:3],
    }
    for name in {"draft", "withdrawn", "stopped", "absent", "a%2Fb"} - set(names.split()):
        answer = described.get("guest", f"/opendata/{path}/{OPEN}/{name}", meta="1")
        assert (answer.status_code, answer.headers["ExceptionClass"]) == (404, "OpenDataDataIdentifierNotFound")
    assert json.loads(described.get("guest", "/opendata/dids", state="draft").text)["dids"] == []
    assert described.lines("guest", "/nsync/dids", doi="10.5072/draft") == []


# ---- the command


@pytest.mark.parametrize("source", ["", "--from URL"])
def test_the_command_counts_and_says_what_it_has_not_searched_for(command, source, caplog):
    asked = f"--text 'the muon ?' --scope {OPEN} {source}"
    lines = command(f"{asked} --counts").stdout.splitlines()
    assert lines[0] == "1 record"
    assert "1  energy=8 TeV" in lines
    assert json.loads(command(f"{asked} --counts --json").stdout)["counts"]["hits"] == 1
    assert json.loads(command(f"{asked} --json").stdout)["dids"][0]["facets"]["energy"] == ["8 TeV"]
    assert caplog.messages.count("not searched for: ?") == 3


@pytest.mark.parametrize("source", ["", "--from URL"])
@pytest.mark.parametrize(
    "asked",
    [
        f"--text 'MUON 2012' --scope {OPEN}",
        f"'MUON 2012' --scope {OPEN}",
        f"'{OPEN}:*' --filter energy=8TeV",
        f"https://doi.org/10.5072/{OPEN}.MUONS",
        f"--doi doi:10.5072/{OPEN}.muons",
        "--record-id 6004",
        f"--facet 'energy=8 tev' --scope {OPEN}",
        "--record-id 6004 --show did",
    ],
)
def test_the_command_finds_a_record_in_each_way(command: Command, source: str, asked: str) -> None:
    done = command(f"{asked} {source}")
    assert (done.exit_code, done.stdout) == (0, LINE + "\n")


@pytest.mark.parametrize("source", ["", "--from URL"])
def test_the_command_shows_each_part(command: Command, source: str) -> None:
    shown = {part: command(f"{OPEN}:jets --show {part} {source}").stdout for part in ("metadata", "files", "replicas")}
    for said in ("energy = 13TeV", "keywords = jet", f"doi = 10.5072/{OPEN}.jets", "state = PUBLIC", "datatype = AOD"):
        assert f"{OPEN}:jets  {said}\n" in shown["metadata"]
    assert "Jets" in shown["metadata"]
    assert "\x1b" not in shown["metadata"]
    assert shown["files"] == f"{OPEN}:jets.f0  10 bytes\n{OPEN}:jets.f1  10 bytes\n"
    assert shown["replicas"].count("no replica that you may read" if source else "  DISK  file://") == 2
    limited = command(f"{OPEN}:jets --show content --limit 1 --json {source}")
    assert [one["name"] for one in json.loads(limited.stdout)["dids"]] == ["jets.f0"]
    assert "more" in limited.stderr


@pytest.mark.parametrize("part", ["did", "content", "files", "metadata", "replicas"])
def test_the_command_marks_suspended_data(command: Command, part: str) -> None:
    assert "SUSPENDED" in command(f"{OPEN}:stopped --show {part}").stdout


def test_what_instances_say_alike_is_printed_once(
    described: Described, command: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    (columns,) = described.lines("guest", "/nsync/did", scope=OPEN, name="jets", part="meta")
    cms_says(monkeypatch, [{**columns, "datatype": "ESD"}])
    shown = command(f"{OPEN}:jets --show metadata --instance atlas,cms").stdout.replace(f"{OPEN}:jets  ", "")
    assert [line for line in shown.splitlines() if line.startswith(("datatype", "run_number"))] == [
        "datatype = AOD  atlas",
        "datatype = ESD  cms",
        "run_number = 7  atlas, cms",
    ]
    (file,) = described.lines("guest", "/nsync/did", scope=OPEN, name="jets.f0", part="replicas")
    cms_says(monkeypatch, [{**file, "pfns": {pfn: {"rse": "ATLAS_DISK"} for pfn in file["pfns"]}}])
    shown = command(f"{OPEN}:jets.f0 --show replicas --instance atlas,cms").stdout
    assert shown.count("file://") == 1
    assert shown.endswith("  atlas, cms\n")


@pytest.mark.parametrize(
    ("asked", "code", "said"),
    [
        ("--filter enrgy=8TeV", 0, "has the key 'enrgy'"),
        ("--filter enrgy=8TeV --from URL", 0, "has the key 'enrgy'"),
        ("--filter energy=8tev --from URL", 0, "no public record matches the filter; values are case-sensitive"),
        ("MUONS", 0, "no shared DID has the name MUONS; names are case-sensitive"),
        ("6004", 0, "--record-id 6004"),
        ("--text 'muon boson'", 0, "each word must occur"),
        ("""'"a muon" or "a boson": x' --text y""", 0, """the words '"a muon" or "a boson": x y'"""),
        (f"'{OPEN}:two words'", 0, "and the name two words"),
        (f"10.5072/{OPEN}.stopped --from URL", 0, "no public record has the DOI"),
        (f"{VARIED}:d5 --show content", 0, "it has no content"),
        ("--type file --from URL", 0, "--show files"),
        ("--instance all --from URL", 2, "--instance needs an account"),
        ("--instance all --text muon", 2, "leave out --instance"),
        ("--facet energy=9TeV", 0, "no record has the energy '9TeV'; --counts"),
        ("--facet enrgy=8TeV", 2, "with one of experiment, type"),
        ("--facet year=1911 --facet year=1912", 0, "the year '1911' or '1912'"),
        ("--facet year=2011 --instance all", 2, "leave out --show and --instance"),
        ("--counts --limit 3", 2, "leave out --show"),
        ("muons --show files", 2, "--show needs one DID"),
        ("x" * 2000, 2, "2000 characters"),
        (f"--filter {'x' * 9000}", 2, "9000 characters"),
    ],
    ids=lambda value: str(value)[:40],
)
def test_an_empty_answer_and_a_mistake_get_their_cause(command: Command, asked: str, code: int, said: str) -> None:
    done = command(asked)
    assert (done.exit_code, done.stdout) == (code, "")
    assert said in done.stderr


def test_a_terminal_gets_the_title_first(
    described: Described, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    query_text.print_dids(described.lines("root", "/nsync/dids", scope=OPEN, name="stopped"), None)
    assert capsys.readouterr().out.splitlines() == [
        "\x1b[1mStopped\x1b[0m",
        f"    {OPEN}:stopped",
        f"    DATASET  20 B  2 files  \x1b[31m\x1b[1mSUSPENDED\x1b[0m  home atlas  doi:10.5072/{OPEN}.stopped",
    ]
