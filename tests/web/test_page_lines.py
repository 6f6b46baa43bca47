"""Tests the lines of a record's page with the real programs, at a server that is busy."""

import subprocess
import threading
import zlib
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from nsync.web.public.pages import file_list
from tests.support.plugins import left_out


class BusyAtFirst(BaseHTTPRequestHandler):
    """Answers the first request with 429, the second with the list, and the third with the file."""

    def do_GET(self):
        status, body = self.server.answers.pop(0)
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@pytest.mark.parametrize("program", ["curl", "wget"])
def test_a_line_asks_again_for_its_list_after_too_many_requests(program, tmp_path):
    left_out.program(program, program)
    with HTTPServer(("127.0.0.1", 0), BusyAtFirst) as server:
        url = f"http://127.0.0.1:{server.server_port}"
        listed = f"{url}/a got/a 4 adler32:{zlib.adler32(b'data'):08x}\n"
        server.answers = [(429, b"busy"), (200, listed.encode()), (200, b"data")]
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        line = file_list.commands(url, {"scope": "s", "name": "d"}, [{"replicas": [{"pfn": f"{url}/a"}]}])[program]
        done = subprocess.run(["sh", "-c", line], cwd=tmp_path, capture_output=True, text=True)
        server.shutdown()
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "got/a").read_bytes() == b"data"
