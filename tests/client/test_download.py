"""Tests what a reader's download stores and says, with members and storages that are made to fail.

tests/web/test_download.py has a real Rucio, and users with an account.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import json
import os
import pty
import random
import signal
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import pytest

from nsync.client import FilesMissing, download_files
from nsync.client.download import disk
from nsync.client.filesystem import NsyncFileSystem
from tests.support import cli
from tests.support.waiting import wait_until
from tests.support.web.downloading import download, here
from tests.support.web.made_up_members import MadeUpFederation, Said, drop_checksum, members, trusted  # noqa: F401

LARGE = random.Random(0).randbytes(700_000)


@pytest.fixture
def world(members: MadeUpFederation, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> MadeUpFederation:  # noqa: F811
    monkeypatch.setenv("NSYNC_FROM", members.ska.url)
    monkeypatch.chdir(tmp_path)
    return members


def test_the_advice_for_a_file_names_its_own_home(world: MadeUpFederation) -> None:
    files = world.publish("s:d", {"f": b"1", "g": b"2"})
    for file in files.values():
        file.update(replicas=[], problem="tape")
    world.publish("t:all", {}, did_type="CONTAINER", home="cms", length=2, inner_parts=[])
    world.ska.files["t:all"] = list(files.values())
    for did, records_asked in (("s:d", 1), ("t:all", 2)):
        for words in ("download", "download --verify", "files", "query --show replicas"):
            world.ska.requests.clear()
            done = cli.run(*words.split(), did)
            assert (done.stdout + done.stderr).count("ask its owner, atlas") >= 2, words
            assert world.ska.asked("record") == records_asked
    world.ska.records["s:g"]["file"] = files["g"]
    for path in ("t:all/f", "s:g"):
        with pytest.raises(OSError, match="ask its owner, atlas"):
            NsyncFileSystem(skip_instance_cache=True).cat(path)

    del world.atlas.records["s:f"], world.cms.records["s:f"], world.ska.records["s:f"]
    assert [line.endswith("ask its owner") for line in cli.run("files", "t:all").stderr.splitlines()] == [True, True]


def test_each_missing_file_is_named_with_its_cause(world: MadeUpFederation) -> None:
    causes = ("tape", "no-replica", "damaged", "refused", "no-protocol", "storage-down")
    files = world.publish("s:d", {name: b"data" for name in ("good", *causes)})
    for name in ("tape", "no-replica"):
        files[name].update(replicas=[], problem=name)
    files["no-protocol"]["replicas"] = [{"rse": "LOCAL", "instance": "atlas", "pfn": f"file://{__file__}"}]
    for member in (world.atlas, world.cms):
        member.stored["/data/damaged"] = b"dada"
        del member.stored["/data/refused"]
    world.cms.fault = world.atlas.fault = lambda route, _: Said(body=b"data", cut_at=0) if "down" in route else None

    previewed = download("s:d", "--dry-run", code=1)
    assert {name for name, one in previewed.items() if one["problem"]} == {"tape", "no-replica", "no-protocol"}
    assert list(Path().iterdir()) == []
    said = download("s:d", code=1)
    assert {name: one["problem"] for name, one in said.items()} == {"good": None, **{one: one for one in causes}}
    assert here() == {"d/good": b"data"}
    checked = download("s:d", "--verify", code=1)
    assert {name for name, one in checked.items() if one["state"] == "FILE_NOT_FOUND"} == set(causes)

    done = cli.run("download", "s:d")
    assert "s:tape  FILE_NOT_FOUND  it is only on tape" in done.stdout
    assert done.stderr.startswith("7 files, 28 B: 1 already here and verified, 6 missing (damaged: 1, no-protocol: 1,")
    with pytest.raises(FilesMissing, match="and 3 more") as raised:
        download_files("s:d")
    assert {one.problem for one in raised.value.missing} == set(causes)


@pytest.mark.parametrize("option", [(), ("--verify",), ("--dry-run",)])
def test_an_incomplete_record_never_ends_with_0(option: tuple[str, ...], world: MadeUpFederation) -> None:
    world.publish("s:d", {"f": b"f"}, incomplete="2 files are withheld")
    cli.run("download", "s:d")
    done = cli.run("download", "s:d", *option)
    assert done.returncode == 1
    assert "s:d is incomplete: 2 files are withheld" in done.stderr
    assert here() == {"d/f": b"f"}


def test_a_damaged_local_file_is_called_so_and_kept(world: MadeUpFederation) -> None:
    world.publish("s:d", {"f": b"right"})
    assert download_files("s:d") == [Path("d/f")]
    for wrong in (b"wrong", b"mine"):
        Path("d/f").write_bytes(wrong)
        said = download("s:d", "--verify", code=1)["f"]
        assert (said["state"], said["problem"]) == ("FAIL_VALIDATE", "local-damaged")
        assert "d/f" in said["reason"]
        assert "was renamed to f.old" in download("s:d")["f"]["reason"]
    assert here() == {"d/f": b"right", "d/f.old": b"wrong", "d/f.old1": b"mine"}
    assert download("s:d")["f"]["state"] == "ALREADY_DONE"
    assert world.atlas.asked("/data/f") == 3


def test_a_record_gets_its_true_names_unless_its_folder_has_those_of_its_dids(world: MadeUpFederation) -> None:
    for name in ("old", "begun", "new"):
        files = world.publish(f"s:{name}", {f"{name}--a": b"aa", f"{name}--sub--b": b"bb", f"/store/{name}": b"c"})
        files[f"{name}--a"]["path"], files[f"{name}--sub--b"]["path"] = "a", "sub/b"
    assert download_files("s:old", limit=2)[1] == Path("old/old--a"), "programs keep their default"
    Path("begun").mkdir()
    Path("begun/begun--a~part").write_bytes(b"a")

    done = cli.run("download", "s:old", "s:begun", "s:new", "s:new--a")
    assert done.returncode == 0, done.stderr
    assert "s:new--sub--b  DONE  new/sub/b\n" in done.stdout
    assert "s:old--a  ALREADY_DONE\n" in done.stdout
    assert sorted(here()) == [
        *("begun/begun", "begun/begun--a", "begun/begun--sub--b"),
        *("new/a", "new/new", "new/sub/b"),
        *("old/old", "old/old--a", "old/old--sub--b"),
        "s/new--a",
    ]
    download("s:old", "s:begun", "s:new", "--verify")

    # An option decides, whatever the folder has. With both kinds of names, the true ones go on.
    assert download("s:new", "--did-names")["new--a"]["paths"] == ["new/new--a"]
    assert download("s:new")["new--a"]["paths"] == ["new/a"]
    assert download("s:old", "--true-names")["old--a"]["paths"] == ["old/a"]


def test_each_kind_of_checksum_is_compared(world: MadeUpFederation, trusted: Any) -> None:  # noqa: F811
    files = world.publish("s:d", {"empty": b"", "md5": b"md5", "none": b"none", "bad": b"bad", "long": b"long"})
    files["empty"]["adler32"] = "1"
    for name in ("md5", "bad"):
        files[name].update(adler32=None, md5=hashlib.md5(b"md5").hexdigest().upper())
    drop_checksum(files["none"], b"none", trusted)
    world.atlas.stored["/data/long"] = world.cms.stored["/data/long"] = b"long" + LARGE
    said = download("s:d", code=1)
    assert set(here()) == {"d/empty", "d/md5", "d/none"}
    assert (world.atlas.asked("/data/none"), trusted.asked("/data/none")) == (0, 1), "it needs verified TLS"
    assert "only its size" in said["none"]["reason"]
    assert "its md5 is" in said["bad"]["reason"]
    assert "more than 4 bytes" in said["long"]["reason"]


def test_a_dry_run_knows_that_a_file_without_a_checksum_needs_tls(
    world: MadeUpFederation,
    trusted: Any,  # noqa: F811
) -> None:
    files = world.publish("s:d", {"plain": b"1", "secure": b"2"})
    files["plain"]["adler32"] = None
    drop_checksum(files["secure"], b"2", trusted)
    for options in (["--dry-run"], []):
        said = download("s:d", *options, code=1)
        assert (said["plain"]["problem"], said["secure"]["problem"]) == ("refused", None)
        assert "only over verified TLS" in said["plain"]["reason"]


def test_a_file_without_a_checksum_is_never_verified_nor_already_here(
    world: MadeUpFederation,
    trusted: Any,  # noqa: F811
) -> None:
    drop_checksum(world.publish("s:d", {"none": b"123", "adler": b"4"})["none"], b"123", trusted)
    for state in ("DONE", "ALREADY_DONE"):
        said = {name: (file["state"], file["is_verified"]) for name, file in download("s:d").items()}
        assert said == {"none": ("DONE", False), "adler": (state, True)}
    assert set(here()) == {"d/none", "d/adler"}, "the same bytes need no backup"
    Path("d/none").write_bytes(bytes(3))
    assert download("s:d", "--verify", code=1)["none"]["problem"] == "no-checksum"
    assert "1 already here and verified, 1 cannot be verified" in cli.run("download", "s:d", "--verify").stderr
    download("s:d")
    assert here() == {"d/none": b"123", "d/none.old": bytes(3), "d/adler": b"4"}


@pytest.mark.usefixtures("threads")
@pytest.mark.parametrize(
    ("part", "ranges"),
    [(LARGE[:500_000], ["bytes=500000-"]), (b"wrong", ["bytes=5-", None]), (LARGE + b"x", [None]), (LARGE, [])],
    ids=["right", "wrong", "too long", "complete"],
)
def test_a_download_goes_on_inside_a_file(part: bytes, ranges: list[Any], world: MadeUpFederation) -> None:
    world.publish("s:d", {"f": LARGE})
    Path("d").mkdir()
    Path("d/f~part").write_bytes(part)
    download("s:d")
    assert here() == {"d/f": LARGE}
    assert [one.get("Range") for one in world.atlas.headers] == ranges


@pytest.fixture(params=["one thread", "two threads"])
def threads(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "two threads":
        monkeypatch.setattr(disk, "LARGE_BYTES", 0)


def test_nothing_is_written_behind_a_write_that_failed(threads: None, tmp_path: Path) -> None:
    def fail_once(count: int) -> None:
        if count == 3:
            raise OSError(errno.ENOSPC, "full")

    listed = {"bytes": 99, "adler32": "1", "md5": None}
    with disk.PartFile(tmp_path / "f", listed, fail_once) as part, pytest.raises(OSError, match="full"):
        part.extend(bytes([number]) for number in range(99))
    assert (tmp_path / "f").read_bytes() == bytes([0, 1, 2])


@pytest.mark.usefixtures("threads")
def test_the_next_replica_goes_on_where_the_first_has_stopped(world: MadeUpFederation) -> None:
    world.publish("s:d", {"f": LARGE})
    world.atlas.fault = lambda route, asked: Said(body=LARGE, cut_at=300_000)
    done = cli.run("download", "s:d")
    assert done.returncode == 0
    assert "s:f comes from another replica" in done.stderr
    assert here() == {"d/f": LARGE}
    assert world.cms.sent_bytes == 400_000


def test_files_are_fetched_at_the_same_time(world: MadeUpFederation) -> None:
    world.publish("s:d", {f"f{number}": b"f" for number in range(12)})
    together = threading.Barrier(6, timeout=30)

    def wait(*request: object) -> None:
        together.wait()

    world.atlas.fault = wait
    assert len(download("s:d", "--parallel", "6")) == world.atlas.asked(*world.atlas.stored) == 12
    assert not together.broken


def test_a_file_of_two_datasets_is_fetched_once_and_names_do_not_meet(world: MadeUpFederation) -> None:
    world.publish("s:d1", {"f": b"1", "f.part": b"2", "MC/f": b"3", "..": b"4"})[".."]["replicas"][0]["pfn"] += "."
    world.atlas.stored["/data/..."] = b"4"
    world.publish("s:d0", {"f": b"1"})
    download("s:d1", "--filter-name", "f.part")
    assert download("s:d0", "s:d*")["f"]["paths"] == ["d0/f", "d1/f"]
    assert world.atlas.asked("/data/f") == 1
    assert here() == {"d1/f": b"1", "d1/f.part": b"2", "d1/MC/f": b"3", "d1/%2E%2E": b"4", "d0/f": b"1"}


@pytest.mark.parametrize(
    ("link", "target", "code"), [("d", "", 1), ("d/MC", "", 1), ("d/MC/f~part", "mine", 1), ("d/MC/f", "mine", 0)]
)
def test_no_link_leads_out_of_the_folder(link: str, target: str, code: int, world: MadeUpFederation) -> None:
    world.publish("s:d", {"MC/f": b"data"})
    (outside := Path("outside").absolute()).mkdir()
    (outside / "mine").write_text("mine")
    Path("to", link).parent.mkdir(parents=True)
    Path("to", link).symlink_to(outside / target)
    assert download("s:d", "--dir", "to", code=code)["MC/f"]["problem"] == ("local" if code else None)
    assert {path.name: path.read_text() for path in outside.iterdir()} == {"mine": "mine"}


@pytest.mark.parametrize("other", ["f.part", "f~part"])
def test_a_file_is_never_taken_for_the_part_of_another(other: str, world: MadeUpFederation) -> None:
    world.publish("s:d", {other: b"1", "f": b"22"})
    for name in (other, "f"):
        download(f"s:{name}")
    assert sorted(here().values()) == [b"1", b"22"]


def test_the_path_of_a_file_does_not_depend_on_the_filter(world: MadeUpFederation) -> None:
    world.publish("s:d", {"/1/f": b"1", "/2/f": b"2"})
    for pattern in ("/1/*", "/2/*"):
        download("s:d", "--filter-name", pattern)
    assert here() == {"d/1/f": b"1", "d/2/f": b"2"}
    Path("d/2/f").write_bytes(b"3")
    assert download("s:d", "--verify", "--dry-run", code=1)["/2/f"]["state"] == "FAIL_VALIDATE"


@pytest.mark.parametrize(
    ("command", "option"),
    [("download", "--doi"), ("files", "--filter-name"), ("query", "--filter"), ("query", "--text")],
)
def test_a_repeated_selection_is_refused(command: str, option: str, world: MadeUpFederation) -> None:
    done = cli.run(command, "s:d", option, "a=1", f"{option}=b=2")
    assert done.returncode == 2
    assert f"{option} is given 2 times" in done.stderr


def test_a_query_for_a_doi_turns_to_the_home_as_a_download_does(world: MadeUpFederation) -> None:
    world.publish("atlas.open:new", {"f": b"1"}, doi="10.5072/new")
    del world.ska.records["atlas.open:new"]
    assert "atlas.open:new" in cli.run("query", "10.5072/new").stdout


def test_a_preview_promises_no_file_whose_holders_have_all_left(world: MadeUpFederation) -> None:
    files = world.publish("s:d", {"stranded": b"1", "mirrored": b"2"})
    for replica in (*files["stranded"]["replicas"], files["mirrored"]["replicas"][0]):
        replica["not_counted"] = "left"
    assert "1 can be fetched, 1 may be lost" in cli.run("download", "s:d", "--dry-run").stderr
    results = json.loads(cli.run("download", "s:d", "--dry-run", "--json").stdout)
    assert [result["did"] for result in results if result["may_be_lost"]] == ["s:stranded"]


def test_files_and_download_select_alike(world: MadeUpFederation) -> None:
    world.publish("s:d", {"d1/a.root": b"1", "b.txt": b"2", "d.md": b"3"})
    for pattern, count in (("*.root,*.txt", 2), ("d*", 1), ("d1/*", 1)):
        listed = cli.run("files", "s:d", "--filter-name", pattern).stdout.split()
        assert len(listed) == len(download("s:d", "--filter-name", pattern, "--dry-run")) == count


def test_two_downloads_do_not_write_one_part(world: MadeUpFederation) -> None:
    world.publish("s:d", {"f": b"data"})
    Path("d").mkdir()
    with Path("d/f~part").open("wb") as other:
        fcntl.flock(other, fcntl.LOCK_EX)
        assert "another download is writing" in download("s:d", code=1)["f"]["reason"]
    assert here() == {"d/f~part": b""}


def test_a_full_disk_ends_the_download_with_one_error(world: MadeUpFederation, monkeypatch: pytest.MonkeyPatch) -> None:
    def append(part: disk.PartFile, chunk: bytes) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    world.publish("s:d", {f"f{number}": b"f" for number in range(20)})
    monkeypatch.setattr(disk.PartFile, "append", append)
    done = cli.run("download", "s:d", "--json", "--parallel", "1")
    assert (done.returncode, json.loads(done.stdout), here()) == (1, [], {})
    assert "20 not finished" in done.stderr
    assert done.stderr.count("has no space left") == 1


@pytest.mark.parametrize("command", ["download", "files"])
def test_allow_suspended_is_not_advised_if_there_are_no_files(world: MadeUpFederation, command: str) -> None:
    world.publish("s:gone", {}, state="SUSPENDED")
    done = cli.run(command, "s:gone")
    assert done.returncode == 1
    assert "SUSPENDED" in done.stderr
    assert "has no files" in done.stderr
    assert "--allow-suspended" not in done.stderr


def test_suspended_data_inside_a_container_are_marked(world: MadeUpFederation) -> None:
    world.publish("s:gone", {"old": b"old"}, state="SUSPENDED")
    world.publish("s:all", {"old": b"old", "new": b"new"}, suspended=[{"scope": "s", "name": "gone"}])
    done = cli.run("download", "s:all")
    assert done.returncode == 1
    assert "--allow-suspended" in done.stderr
    assert here() == {}
    said = download("s:all", "--allow-suspended")
    assert {name: one["suspended"] for name, one in said.items()} == {"old": True, "new": False}


def test_names_cannot_control_the_terminal(world: MadeUpFederation) -> None:
    world.publish("s:d", {"\x1b[2J": b"f"})["\x1b[2J"].update(replicas=[], problem="\x1b[31m")
    for options in ((), ("--verify",), ("--filter-name", "x")):
        done = cli.run("download", "s:d", *options)
        assert done.returncode == 1
        assert "\x1b" not in done.stdout + done.stderr


def test_on_a_terminal_there_is_a_bar_and_ctrl_c_keeps_the_part(world: MadeUpFederation) -> None:
    """Storage is silent after the first bytes. The process has no Rucio."""
    world.publish("s:d", {"f": LARGE})
    release, (ours, its) = threading.Event(), pty.openpty()
    world.atlas.fault = lambda *_: Said(body=LARGE, cut_at=0 if world.atlas.sent_bytes and release.wait() else 300_000)
    code = "import sys; sys.modules['rucio'] = None; from nsync.cli.main import main; main()"
    command, environment = [sys.executable, "-c", code, "download", "s:d"], {**os.environ, "TERM": "xterm"}
    shown = bytearray()

    def has_ended() -> bool:
        try:
            shown.extend(os.read(ours, 4096))
        except OSError as error:
            return not isinstance(error, BlockingIOError)
        return False

    with subprocess.Popen(command, stderr=its, env=environment, preexec_fn=_hears_ctrl_c) as process:
        os.close(its)
        try:
            while b"300.0/700.0 kB" not in shown:
                shown += os.read(ours, 4096)
            os.set_blocking(ours, False)
            process.send_signal(signal.SIGINT)
            wait_until(has_ended, "it ends before it gives up on the silent storage", 50)
        finally:
            release.set()
            os.close(ours)
    assert process.returncode == 130, shown
    assert b"1 not finished" in shown
    assert b"run the same command to resume" in shown
    assert b"Traceback" not in shown
    assert here() == {"d/f~part": LARGE[:300_000]}


def _hears_ctrl_c() -> None:
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # a shell ignores it for what runs in the background
