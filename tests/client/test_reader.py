"""Tests a reader without an account, against members that fail in each way."""

from __future__ import annotations

import pickle
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from nsync.client import DataNotFound, Reader, WrongRequest
from nsync.client.reader.addresses import base_urls, recall_members
from nsync.client.reader.members import Members, ReaderWaits
from nsync.common.net import DIRECT
from nsync.errors import ProtocolError, TransportError
from nsync.monitoring.checks.anonymous_read import ask_server
from tests.support.plugins import left_out
from tests.support.web.made_up_members import (  # noqa: F401 - a fixture
    MadeUpFederation,
    MadeUpServer,
    Said,
    members,
    refusal,
)

D1, NAMES = "atlas.open:d1", [f"f{number}" for number in range(5)]
QUERY = "scope=atlas.open&name=d1"


@pytest.fixture
def bed(members: MadeUpFederation) -> MadeUpFederation:  # noqa: F811
    members.publish(D1, dict.fromkeys(NAMES, b"x"), doi="10.5072/Atlas.D1", record_id=7)
    return members


@pytest.fixture
def reader(bed: MadeUpFederation) -> Iterator[Reader]:
    with Reader(bed.cms.url) as made:
        yield made


def names(url: str, what: str = D1) -> list[str]:
    with Reader(url) as made:
        return [file["name"] for file in made.files(what)]


def test_a_reader_imports_no_rucio(bed: MadeUpFederation) -> None:
    code = f"""
import sys, nsync.client
assert nsync.client.Reader({bed.cms.url!r}).resolve(7) == [{D1!r}]
assert not [name for name in sys.modules if name.startswith(("rucio", "sqlalchemy", "fsspec"))]
"""
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.parametrize(
    ("pasted", "meant"),
    [
        ("rucio.example.org", ["https://rucio.example.org"]),
        (" <HTTPS://Rucio.example.org:8443/> ", ["https://rucio.example.org:8443"]),
        ("http://[::1]:80/rucio/nsync/public/", ["http://[::1]:80/rucio"]),
        ("a.example.org/nsync/public/page?scope=s&name=a,b#files", ["https://a.example.org"]),
        ("a.example.org, http://b.example.org/,", ["https://a.example.org", "http://b.example.org"]),
    ],
)
def test_an_address_is_read_as_people_paste_it(pasted: str, meant: list[str]) -> None:
    assert base_urls(pasted) == meant


@pytest.mark.parametrize("url", [",", "ftp://a", "https://", "a b", "a:99999", "https://[", "me:secret@a", "a\nb"])
def test_what_is_no_address_is_refused(url: str) -> None:
    with pytest.raises(WrongRequest, match="address") as caught:
        Reader(url)
    assert "secret" not in str(caught.value)


def test_each_way_to_name_a_record_finds_it(reader: Reader) -> None:
    page = "https://rucio.example.org/nsync/public/page"
    for what in (
        *(D1, f" nsync://{D1}\n", "atlas.open:d*", "7", 7, "doi:10.5072/atlas.d1"),
        *("https://doi.org/10.5072/ATLAS.D1", f"{page}?{QUERY}", f"{page}?doi=10.5072%2Fatlas.d1"),
    ):
        assert reader.resolve(what) == [D1], what
    with pickle.loads(pickle.dumps(reader)) as copy:
        assert copy.record(7)["length"] == 5


@pytest.mark.parametrize(
    ("what", "error", "said"),
    [
        (" ", WrongRequest, "no data were specified"),
        ("muons", WrongRequest, "'muons' has no scope; write SCOPE:NAME, a DOI or a record id"),
        ("atlas.open:", WrongRequest, "has no name"),
        ("atlas*:d1", WrongRequest, "has * in its scope"),
        ("s:" + "x" * 5000, WrongRequest, "has 5002 characters"),
        ("s:" + "é" * 900, WrongRequest, "make it shorter"),
        ("s:\udcff", WrongRequest, "not valid UTF-8"),
        ("9" * 30, WrongRequest, "too large for a record id"),
        ("https://portal.example.org/record/7", WrongRequest, "is a link, but neither to a DOI"),
        ("8", WrongRequest, "atlas.open:a, atlas.open:b have the record id 8; name one"),
        ("9", DataNotFound, "no open data here have the record id 9"),
        ("10.5072/none", DataNotFound, "no open data here have the DOI 10.5072/none"),
        ("atlas.open:x*", DataNotFound, "no public record matches atlas.open:x*"),
        ("atlas.open:x", DataNotFound, "atlas.open:x is not among the public data"),
    ],
    ids=lambda value: ascii(value)[:30],
)
def test_an_empty_or_wrong_request_gets_its_cause(
    bed: MadeUpFederation, reader: Reader, what: str, error: type[Exception], said: str
) -> None:
    for name in "ab":
        bed.publish(f"atlas.open:{name}", {}, record_id=8)
    with pytest.raises(error) as caught:
        reader.resolve(what)
    assert said in str(caught.value)


def test_a_file_of_two_records_comes_once_and_what_is_incomplete_is_told(bed: MadeUpFederation, reader: Reader) -> None:
    bed.publish("atlas.open:d2", {"f0": b"x", "g": b"y"}, incomplete="2 files are withheld")
    told: list[str] = []
    assert [file["name"] for file in reader.files("atlas.open:d*", told.append)] == [*NAMES, "g"]
    assert told == ["atlas.open:d2 is incomplete: 2 files are withheld"]
    summaries = [{"scope": "atlas.open", "name": name} for name in ("d1", "d2")]
    assert len(list(reader.files(iter(summaries), told.append))) == 6
    assert len(told) == 2


@pytest.mark.parametrize(("length", "said"), [(6, "has 6 files, but 5 were"), (4, "has 4 files, but more were")])
def test_a_list_of_another_length_is_an_error(bed: MadeUpFederation, length: int, said: str) -> None:
    bed.cms.records[D1]["length"] = length
    with pytest.raises(TransportError, match=said):
        names(bed.cms.url)


FAULTS = {
    "sent a truncated answer": Said(body=b"{}", cut_at=1),
    "refuses with 403: the routes are off": refusal(403, "AccessDenied", "the routes are off"),
    "has no public routes": Said(404, b"<html>"),
    r"fails with 500: \x1b[2J": refusal(500, "RucioException", "\x1b[2J"),
    "answers with a web page": Said(body=b"<html>Log in</html>"),
    "does not answer with JSON": Said(body=b"[" * 100_000),
    "answers with JSON that is not nsync's": Said(body={"files": [{"scope": 1}], "instances": 3}),
    "is busy": Said(429, headers={"Retry-After": "3600"}),
    "redirects more than 5 times": Said(302, headers={"Location": "files"}),
    "redirects to 'file:///data'": Said(302, headers={"Location": "file:///data"}),
}


@pytest.mark.parametrize("cause", FAULTS)
def test_a_listing_goes_on_at_another_member(bed: MadeUpFederation, cause: str, caplog: Any) -> None:
    bed.cms.fault = lambda route, asked: FAULTS[cause] if route == "files" and seen else None
    seen = False
    with Reader(bed.cms.url) as reader:
        files = reader.files(D1)
        first, seen = next(files), True
        assert [file["name"] for file in (first, *files)] == NAMES
    (said,) = caplog.messages
    assert said.startswith(f"{bed.cms.url} {cause}")
    assert "; continuing with http://127.0.0.1:" in said


@pytest.mark.parametrize("cause", FAULTS)
def test_the_only_known_member_fails_with_its_cause(bed: MadeUpFederation, cause: str) -> None:
    bed.cms.fault = lambda route, asked: FAULTS[cause]
    with pytest.raises(TransportError, match="No other member is known") as caught:
        names(bed.cms.url)
    assert str(caught.value).startswith(f"{bed.cms.url} {cause}")


def test_the_members_are_remembered_for_the_next_program(bed: MadeUpFederation) -> None:
    assert names(bed.cms.url) == NAMES
    for member in (bed.cms, bed.atlas):
        member.stop()
    assert names(bed.cms.url) == NAMES
    bed.ska.stop()
    with pytest.raises(TransportError, match=r"no member answers(.*Connection refused){3}"):
        names(bed.cms.url)


@pytest.mark.parametrize("damage", [b"", b"\xff{", b'{"a": 1}', b'[3, null, "ftp://a"]', None])
def test_a_damaged_cache_does_no_harm(bed: MadeUpFederation, damage: Any) -> None:
    names(bed.cms.url)
    (path,) = Path.home().glob(".cache/nsync/members/*")
    if damage is None:
        path.unlink()
        path.mkdir()
    else:
        path.write_bytes(damage)
    assert names(bed.cms.url) == NAMES
    assert list(path.parent.iterdir()) == [path]
    assert len(recall_members([bed.cms.url])) == (0 if damage is None else 2)


def test_a_home_that_cannot_be_written_does_no_harm(bed: MadeUpFederation, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/dev/null")
    assert names(bed.cms.url) == NAMES


@contextmanager
def hanging(member: MadeUpServer) -> Iterator[None]:
    ended = threading.Event()
    member.fault = lambda route, asked: route == "record" and not ended.wait()
    try:
        yield
    finally:
        ended.set()
        for thread in threading.enumerate():
            if thread.name == "nsync-request":
                thread.join()


def test_a_member_that_hangs_is_left(bed: MadeUpFederation, caplog: Any) -> None:
    with closing(Members([bed.cms.url], ReaderWaits(answer_s=1))) as asking, hanging(bed.cms):
        assert asking.ask("record", QUERY)["length"] == 5
    assert "gave no answer in 1 s" in caplog.text


def test_a_member_that_hangs_is_waited_for_once_when_data_are_missing(bed: MadeUpFederation) -> None:
    with closing(Members([bed.cms.url, bed.ska.url], ReaderWaits(glance_s=0.5))) as asking, hanging(bed.ska):
        for _ in range(3):
            assert asking.ask_home("record", "scope=no&name=ne", lambda record: [record]) is None
    assert bed.ska.asked("record") == 1


@pytest.mark.parametrize("one_busy_s", [0, 10])
def test_busy_members_are_waited_for(bed: MadeUpFederation, one_busy_s: int) -> None:
    for member in bed:
        answers = iter([Said(429, headers={"Retry-After": "0"})])
        member.fault = lambda route, asked, answers=answers: next(answers, None) if route == "record" else None
    with closing(Members([bed.cms.url], ReaderWaits(one_busy_s=one_busy_s))) as asking:
        assert asking.ask("record", QUERY)["length"] == 5
    assert [member.asked("record") for member in bed] == ([0, 2, 0] if one_busy_s else [1, 2, 1])


def test_a_wrong_request_goes_to_no_other_member(bed: MadeUpFederation, reader: Reader) -> None:
    bed.cms.fault = lambda route, asked: refusal(400, "InvalidObject", "no such date") if "filters" in asked else None
    with pytest.raises(WrongRequest, match=r"^no such date$"):
        reader.search(filters="created_at=never")
    assert bed.atlas.requests == bed.ska.requests == []


@pytest.mark.parametrize("what", [D1, "10.5072/atlas.d1"])
def test_only_the_home_may_show_what_a_member_lacks(bed: MadeUpFederation, what: str) -> None:
    """The data are new if their home has them. If only a third member has, they are withdrawn."""
    del bed.cms.records[D1], bed.cms.files[D1]
    assert names(bed.cms.url, what) == NAMES
    del bed.atlas.records[D1]
    with pytest.raises(DataNotFound, match="they were just suspended or withdrawn"):
        names(bed.cms.url, what)


@pytest.mark.parametrize("page", ["same", "empty", "round"])
def test_a_list_without_an_end_is_an_error(bed: MadeUpFederation, reader: Reader, page: str) -> None:
    def endless(route: str, asked: Any) -> Any:
        count, records = len(bed.cms.requests), list(bed.cms.records.values())
        shown = {"same": records[:1], "empty": [], "round": [records[count % 2]]}[page]
        return route == "records" and Said(body={route: shown, "next": str(count % 2 if page == "round" else count)})

    bed.cms.fault = endless
    with pytest.raises(ProtocolError, match="does not end"):
        list(reader.search())


def test_no_password_of_netrc_is_sent(bed: MadeUpFederation) -> None:
    (Path.home() / ".netrc").write_text("machine 127.0.0.1 login me password secret\n")
    moved = Said(301, headers={"Location": f"{bed.ska.url}/nsync/public/record?{QUERY}"})
    bed.cms.fault = lambda route, asked: moved if route == "record" else None
    assert names(bed.cms.url) == NAMES
    assert bed.ska.headers
    assert not any("Authorization" in headers for headers in bed.cms.headers + bed.ska.headers)


def test_tls_is_verified_and_never_given_up(bed: MadeUpFederation, tmp_path: Path, monkeypatch: Any) -> None:
    openssl, certificate = left_out.program("openssl", "openssl"), tmp_path / "both.pem"
    making = "req -x509 -newkey ed25519 -nodes -subj /CN=dune -addext subjectAltName=IP:127.0.0.1 -keyout - -out -"
    certificate.write_bytes(subprocess.run([openssl, *making.split()], check=True, capture_output=True).stdout)
    secure = MadeUpServer("dune", list(bed), certificate)
    secure.records, secure.files = bed.cms.records, bed.cms.files
    for name in ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "X509_CERT_DIR"):
        monkeypatch.delenv(name, raising=False)
    try:
        with pytest.raises(TransportError, match=r"certificate that is not trusted.*set REQUESTS_CA_BUNDLE"):
            names(secure.url)
        with pytest.raises(TransportError, match="does not support TLS"):
            names(bed.cms.url.removeprefix("http://"))
        monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(certificate))
        assert names(secure.url) == NAMES
        with pytest.raises(TransportError, match="has a certificate for another name"):
            names(secure.url.replace("127.0.0.1", "localhost"))
        monkeypatch.delenv("REQUESTS_CA_BUNDLE")
        (tmp_path / "grid").mkdir()
        (tmp_path / "grid/authority.pem").write_bytes(certificate.read_bytes())
        subprocess.run([openssl, "rehash", tmp_path / "grid"], check=True, capture_output=True)
        monkeypatch.setenv("X509_CERT_DIR", str(tmp_path / "grid"))
        assert names(secure.url) == NAMES
        secure.members.append(secure)
        assert ask_server(secure.url, DIRECT).instance == "dune", "doctor trusts what readers trust"
        secure.fault = lambda route, asked: Said(302, headers={"Location": bed.cms.url}) if route == "files" else None
        with pytest.raises(TransportError, match="which is not https"):
            names(secure.url)
    finally:
        secure.stop()
    assert [member.requests for member in bed] == [[], [], []]
