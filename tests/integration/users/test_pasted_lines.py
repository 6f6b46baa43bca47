"""Tests the `wget` line of a record's page in a real shell, against a web server on loopback."""

from __future__ import annotations

import hashlib
import shlex
import subprocess
import threading
import zlib
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest

from nsync.web.public.pages import file_list
from tests.support.plugins import left_out

RECORD = {"scope": "atlas", "name": "d"}
FILES = {"a.csv": b"E1,E2\n60,65\n", "empty": b"", "-a b/$(touch x) 'q\".csv": b"odd"}
CHECKSUMS = {"adler32": lambda data: f"{zlib.adler32(data):08x}", "md5": lambda data: hashlib.md5(data).hexdigest()}


@pytest.fixture(params=CHECKSUMS)
def paste(request, tmp_path):
    """Provides a function that runs the line. It returns the exit code, and the saved files."""
    left_out.program("wget", "wget")
    served, folder = tmp_path / "served", tmp_path / "atlas_d"
    (served / "nsync/public").mkdir(parents=True)

    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=served)) as server:
        url, lines = f"http://127.0.0.1:{server.server_port}", []
        for number, (name, data) in enumerate(FILES.items()):
            (served / str(number)).write_bytes(data)
            checksum = f"{request.param}:{CHECKSUMS[request.param](data)}"
            lines.append(shlex.join([f"{url}/{number}", f"./atlas_d/{name}", str(len(data)), checksum]) + "\n")
        (served / "nsync/public/page").write_text("".join(lines))
        line = file_list.commands(url, RECORD, [{"replicas": [{"pfn": f"{url}/0"}]}])["wget"]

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
