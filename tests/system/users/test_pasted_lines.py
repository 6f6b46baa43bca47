"""Tests the lines of a record's page in a real shell, against a web server on loopback."""

from __future__ import annotations

import hashlib
import shlex
import subprocess
import threading
import zlib
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pandas as pd
import pytest

from nsync.web.public.pages import file_list, snippets
from tests.support.plugins import left_out

RECORD = {"scope": "atlas", "name": "d"}
FILES = {"a.csv": b"E1,E2\n60,65\n", "empty": b"", "-a b/$(touch x) 'q\".csv": b"odd"}
CHECKSUMS = {"adler32": lambda data: f"{zlib.adler32(data):08x}", "md5": lambda data: hashlib.md5(data).hexdigest()}


@pytest.fixture(params=["curl md5", "wget md5", "wget adler32"])
def paste(request, tmp_path):
    """Provides a function that runs the line. It returns the exit code, and the saved files."""
    program, kind = request.param.split()
    left_out.program(program, program)
    served, folder = tmp_path / "served", tmp_path / "atlas_d"
    (served / "nsync/public").mkdir(parents=True)

    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=served)) as server:
        url, lines = f"http://127.0.0.1:{server.server_port}", []
        for number, (name, data) in enumerate(FILES.items()):
            (served / str(number)).write_bytes(data)
            checksum = f"{kind}:{CHECKSUMS[kind](data)}"
            lines.append(shlex.join([f"{url}/{number}", f"./atlas_d/{name}", str(len(data)), checksum]) + "\n")
        (served / "nsync/public/page").write_text("".join(lines))
        line = file_list.commands(url, RECORD, [{"replicas": [{"pfn": f"{url}/0"}]}])[program]

        def run():
            code = subprocess.run(["sh", "-c", line], cwd=tmp_path, check=False).returncode
            saved = (path for path in folder.rglob("*") if path.is_file())
            return code, {str(path.relative_to(folder)): path.read_bytes() for path in saved}

        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield run
        server.shutdown()


def test_it_can_be_repeated_and_replaces_no_file(paste, tmp_path):
    assert paste() == paste() == (0, FILES)
    (tmp_path / "atlas_d/a.csv").write_bytes(b"my edits")
    assert paste() == (123, {**FILES, "a.csv": b"my edits"})


def test_a_damaged_file_is_not_saved(paste, tmp_path):
    (tmp_path / "served/0").write_bytes(b"E1,E2\n60,66\n")
    assert paste() == (123, {name: data for name, data in FILES.items() if name != "a.csv"})


def test_a_cut_file_without_a_checksum_is_not_saved(paste, tmp_path, capfd):
    listed = tmp_path / "served/nsync/public/page"
    listed.write_text("".join(f"{line.rpartition(' ')[0]}\n" for line in listed.read_text().splitlines()))
    (tmp_path / "served/0").write_bytes(b"E1,E2\n")
    assert paste() == (123, {name: data for name, data in FILES.items() if name != "a.csv"})
    assert "./atlas_d/a.csv: wrong size\n" in capfd.readouterr().err


def test_the_line_says_what_it_has_not_fetched(paste, tmp_path, capfd):
    with (tmp_path / "served/nsync/public/page").open("a") as listed:
        listed.write("parts://see-the-pages-of-the-parts ./atlas_d/UNLISTED\n")
    assert paste() == (123, FILES)
    assert "the download is incomplete: parts://see-the-pages-of-the-parts" in capfd.readouterr().err


ODD = {**FILES, 'a"μ #1 [1-2] {x,y} %PATH%&.csv': b"odder"}


@pytest.fixture
def with_curl(tmp_path, monkeypatch):
    """Provides a function that lists files by their true names, and runs the line for Windows."""
    left_out.program("curl", "curl")
    served, here = tmp_path / "served", tmp_path / "here"
    (served / "nsync/public").mkdir(parents=True)
    here.mkdir()
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=served)) as server:
        url = f"http://127.0.0.1:{server.server_port}"

        def run(files, incomplete=None):
            listed = []
            for number, (path, data) in enumerate(files.items()):
                replicas = [] if data is None else [{"pfn": f"{url}/[{number}]"}]
                listed.append({"scope": "atlas", "name": f"f{number}", "path": path, "replicas": replicas})
                listed[-1].update(bytes=1, problem="tape" if data is None else None)
                if data != b"lost":
                    (served / f"[{number}]").write_bytes(data or b"")
            monkeypatch.setattr(file_list.files, "page", lambda *_: {"files": listed, "next": None})
            record = {**RECORD, "incomplete": incomplete}
            (served / "nsync/public/page").write_text(file_list.written(None, url, record, "windows", ""))
            line = file_list.commands(url, record, listed)["windows"]
            code = subprocess.run(["sh", "-c", line], cwd=here, check=False).returncode
            saved = (path for path in tmp_path.rglob("*") if path.is_file() and served not in path.parents)
            saved = {str(path.relative_to(here / "atlas_d")): path.read_bytes() for path in saved}
            return code, {name: data for name, data in saved.items() if name != ".curl-list"}

        run.url = url
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield run
        server.shutdown()


def test_curl_saves_the_true_names_and_only_in_a_new_folder(with_curl):
    assert with_curl(ODD) == (0, ODD)
    assert with_curl(dict.fromkeys(ODD, b"other")) == (1, ODD)


@pytest.mark.parametrize("name", ["../up", "a/../../up", "..\\up", ".. /up", 'a"\noutput = "../up'])
def test_no_name_makes_curl_write_elsewhere(with_curl, name):
    assert with_curl({name: b"1"}) == (0, {"atlas%3Af0": b"1"})


@pytest.mark.parametrize(
    ("first", "incomplete", "saved"),
    [(None, None, {"b": b"2"}), (b"lost", None, {}), (b"", "why", {"a": b"", "b": b"2"})],
)
def test_curl_fails_after_a_part_of_the_files(with_curl, first, incomplete, saved):
    code, found = with_curl({"a": first, "b": b"2"}, incomplete)
    assert code != 0
    assert found == saved


def test_the_line_of_pandas_reads_the_first_table(with_curl):
    with_curl(FILES)
    rows = [{"path": path, "url": f"{with_curl.url}/%5B0%5D?{path}'"} for path in ("a.root", "._a.csv", "a.CSV")]
    names = {}
    exec(snippets.for_pandas(rows), names)
    assert "?a.CSV" in snippets.for_pandas(rows)
    assert names["table"].equals(pd.DataFrame({"E1": [60], "E2": [65]}))
