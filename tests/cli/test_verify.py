"""Tests the command `nsync verify` on files of a disk: what it prints, and how it ends."""

from __future__ import annotations

import json
import threading
import zlib
from pathlib import Path

from rucio.db.sqla.constants import OpenDataDIDState
from rucio.rse.translation import RSEDeterministicTranslation

from nsync.cli.verify import _summary
from nsync.preservation.verify.request import VerifyReport
from tests.compatibility.observed import json_lines
from tests.support import json_page
from tests.support.bridge.held_files import Shelf
from tests.support.nodes import Federation, Site, nsync
from tests.support.waiting import wait_until

SCOPE, BYTES = "atlas.common", b"open data"


def publish(site: Site, disk: Path) -> list[Path]:
    """Publishes the dataset d. Returns where its three files lie."""
    names = ["f0", "f1", "f2"]
    site.add_scope(SCOPE)
    site.edit("UPDATE rse_protocols SET prefix = :prefix", prefix=f"{disk}/")
    site.add_files(SCOPE, names, len(BYTES), f"{zlib.adler32(BYTES):08x}")
    site.add_did(SCOPE, "d")
    site.attach(SCOPE, "d", [(SCOPE, name) for name in names])
    site.set_open(SCOPE, "d", False)
    site.add_open_data(SCOPE, "d")
    site.set_open_data(SCOPE, "d", state=OpenDataDIDState.PUBLIC)
    nsync(site, "serve", "--run-once")
    paths = [disk / RSEDeterministicTranslation().path(SCOPE, name) for name in names]
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(BYTES)
    return paths


def test_the_counts_of_the_summary_add_up() -> None:
    report = VerifyReport(15, 15, right=15, by_checksum=False, bad_files=2, bad=(), unchecked=(), stop_reasons=())
    assert _summary(report).endswith("15 intact; other checks have found 2 bad files")
    assert _summary(report._replace(right=13)).endswith("13 intact, 2 bad")


def test_the_exit_code_tells_right_bad_and_unchecked_apart(template_database: Path, tmp_path: Path) -> None:
    bed, disk = Federation(template_database, tmp_path), tmp_path / "disk"
    try:
        site = bed.site("atlas")
        paths = publish(site, disk)
        done = nsync(site, "verify")
        assert (done.returncode, done.stdout) == (0, "verified 3 files (27 B) by reading: 3 intact\n")

        disk.rename(tmp_path / "away")
        disk.symlink_to(tmp_path / "not mounted")
        done = nsync(site, "verify", "--json")
        assert done.returncode == 5
        assert json.loads(done.stdout)["unchecked"][0]["files"] == 3
        assert json_page.undocumented(json_lines("nsync verify", json.loads(done.stdout))) == []
        disk.unlink()
        (tmp_path / "away").rename(disk)

        paths[1].write_bytes(BYTES.upper())
        done = nsync(site, "verify", f"{SCOPE}:d", "--json")
        assert done.returncode == 4
        assert "knows no other copy" in json.loads(done.stdout)["bad"][0]["why"]
        assert json_page.undocumented(json_lines("nsync verify", json.loads(done.stdout))) == []
        assert f"bad-file: {SCOPE}:f1 of {SCOPE}:d is damaged at DISK" in nsync(site, "status").stdout

        paths[1].write_bytes(BYTES)
        service = site.start("--continuous", "--every", "1s", program=("nsync", "verify"))
        wait_until(lambda: "3 intact" in service.printed(), service.said)
        service.stop()
        assert site.query("SELECT key FROM nsync_verify_run UNION SELECT name FROM nsync_bad_copy") == []
    finally:
        bed.close()


def test_a_worker_takes_over_from_one_that_is_killed(template_database: Path, tmp_path: Path) -> None:
    bed, shelf, may_answer = Federation(template_database, tmp_path), Shelf(), threading.Event()
    threading.Thread(target=shelf.serve_forever, args=(0.01,), daemon=True).start()
    try:
        site = bed.site("atlas")
        shelf.files = {("SE", path.name): BYTES for path in publish(site, tmp_path / "disk")}
        shelf.on_request = lambda _: may_answer.wait()
        at_shelf = "scheme = 'http', hostname = '127.0.0.1', port = :port, prefix = '/SE/'"
        site.edit(
            f"UPDATE rse_protocols SET {at_shelf}, impl = 'rucio.rse.protocols.webdav.Default'", port=shelf.server_port
        )

        first = site.start("--continuous", "--every", "1s", program=("nsync", "verify"))
        wait_until(lambda: shelf.asked, first.said)
        second = site.start("--continuous", "--every", "1s", program=("nsync", "verify"))
        wait_until(second.printed, second.said)  # its first round has left the page to the other
        assert site.query("SELECT count(*) FROM heartbeats WHERE readable = 'nsync-verify'") == [(2,)]
        first.kill()
        may_answer.set()
        wait_until(lambda: "verified 3 files (27 B) by reading: 3 intact" in second.printed(), second.said)
        second.stop()
        assert site.query("SELECT * FROM heartbeats WHERE readable = 'nsync-verify'") == []
    finally:
        may_answer.set()
        bed.close()
        shelf.shutdown()
        shelf.server_close()
