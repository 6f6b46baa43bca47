"""Tests records that do not state the sizes of their index files, or of the files in these."""

import json
import threading
import zlib
from contextlib import closing
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest

from nsync.importing.records import indexes, mapping
from nsync.importing.records.entries import BadRecord
from nsync.importing.records.indexes import IndexReader
from nsync.importing.records.locations import Locations


@pytest.fixture
def url(tmp_path):
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.fixture
def record(url, tmp_path):
    listed = [{"uri": f"{url}/a.root", "size": 7}, {"uri": f"{url}/b.root", "checksum": "adler32:0a1b2c3d"}]
    for name, text in {"b.root": "b" * 9, "i.json": json.dumps(listed), "i.txt": "a.root"}.items():
        (tmp_path / name).write_text(text)
    return {"recid": "1", "files": [{"uri": f"{url}/i.{form}", "type": f"index.{form}"} for form in ("json", "txt")]}


def imported(record, folder=None):
    """Returns the size and the checksum of each file."""
    locations = Locations({}, may_add=True)
    with closing(IndexReader(locations, folder)) as reader:
        item, _ = mapping.mapped(record, "ska", locations, None, reader.entries(record), measured=reader.measured)
    assert item.opendata.document["files"] == record["files"]
    return {file.name: (file.bytes, file.adler32) for file in item.files}


def test_missing_sizes_come_from_the_storage_or_from_local_copies(record, tmp_path):
    expected = {"a.root": (7, None), "b.root": (9, "0a1b2c3d")}
    for name in ("i.json", "i.txt"):
        content = (tmp_path / name).read_bytes()
        expected[name] = (len(content), f"{zlib.adler32(content):08x}")
    assert imported(record) == expected

    (copies := tmp_path / "copies").mkdir()
    (tmp_path / "i.json").rename(copies / "i.json")
    with pytest.raises(BadRecord, match=r"i\.json .* --indexes, or write the missing 'size'"):
        imported(record)
    assert imported(record, copies) == expected
    (tmp_path / "i.json").write_text("[]")
    with pytest.raises(BadRecord, match="several files"):
        imported(record, tmp_path)


def test_no_size_is_taken_from_what_cannot_be_the_file(record, tmp_path, monkeypatch):
    json_index, text_index = record["files"]
    with pytest.raises(BadRecord, match="its adler32 is"):
        imported({**record, "files": [json_index, {**text_index, "checksum": "adler32:1"}]})

    (tmp_path / "b.root").unlink()
    with pytest.raises(BadRecord, match=r"no size for b\.root: .*_file_indices"):
        imported(record)
    (tmp_path / "b.root").mkdir()  # the server answers with a page
    with pytest.raises(BadRecord, match="does not report the size"):
        imported(record)

    (tmp_path / "i.json").write_text("<html>Please log in</html>")
    with pytest.raises(BadRecord, match="not valid JSON"):
        imported(record)
    monkeypatch.setattr(indexes, "INDEX_BYTES_MAX", 5)
    with pytest.raises(BadRecord, match="more than 5 bytes"):
        imported(record)
