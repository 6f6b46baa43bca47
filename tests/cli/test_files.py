"""Tests what `nsync files` prints, and that it ends with 0 only if each file has an address."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
from urllib.request import urlopen

import pytest

from tests.support.cli import run
from tests.support.web.made_up_members import MadeUpFederation, members  # noqa: F401 - a fixture

D1, ROOT = "atlas.open:d1", "root://storage.example.org//data/b.root"


@pytest.fixture
def bed(members: MadeUpFederation, monkeypatch: pytest.MonkeyPatch) -> MadeUpFederation:  # noqa: F811
    files = members.publish(D1, {"MC/a #1?%.root": b"a", "b.root": b"bb"}, doi="10.5072/d1", title="Muons")
    files["b.root"]["replicas"].append({"rse": "EOS", "instance": "ska", "pfn": ROOT})
    monkeypatch.setenv("NSYNC_FROM", members.cms.url)
    return members


def test_each_line_is_an_address_that_any_program_reads(bed: MadeUpFederation) -> None:
    done, contents = run("files", "doi:10.5072/D1", D1, "atlas.open:b.root"), []
    for line in done.stdout.splitlines():
        assert line.startswith(bed.atlas.url)
        with urlopen(line) as answer:
            contents.append(answer.read())
    assert (done.returncode, done.stderr, contents) == (0, "", [b"a", b"bb"])


def test_the_schemes_are_taken_in_their_order(bed: MadeUpFederation) -> None:
    done = run("files", D1, "--scheme", "root", "--scheme", "nsync")
    assert (done.returncode, done.stdout.splitlines()) == (0, ["nsync://atlas.open:MC/a #1?%.root", ROOT])
    done = run("files", D1, "--scheme", "root")
    assert (done.returncode, done.stdout) == (1, f"{ROOT}\n")
    assert (
        done.stderr == "atlas.open:MC/a #1?%.root has no address: its replicas have only these kinds of address: http\n"
    )


@pytest.mark.parametrize("pfn", ["file:///home/user/notes", f"{ROOT}\nroot://other.example.org//f"])
def test_a_member_names_no_local_file_and_no_second_line(bed: MadeUpFederation, pfn: str) -> None:
    bed.cms.files[D1][1]["replicas"] = [{"rse": "DISK", "instance": "ska", "pfn": pfn}]
    done = run("files", "atlas.open:b.root")
    assert (done.returncode, done.stdout) == (1, "")
    assert "has no address" in done.stderr


def test_json_has_all_replicas_and_what_is_missing(bed: MadeUpFederation) -> None:
    bed.cms.files[D1][0].update(replicas=[], problem="tape")
    bed.cms.records[D1]["incomplete"] = "1 file is withheld"
    done = run("files", D1, "--json")
    shown = json.loads(done.stdout)
    missing, found = shown["files"]
    assert (missing["address"], missing["problem"]) == (None, "tape")
    assert (found["did"], found["bytes"], found["replicas"][2]["address"]) == ("atlas.open:b.root", 2, ROOT)
    assert done.returncode == 1
    assert shown["problems"] == done.stderr.splitlines()
    assert "1 file is withheld" in shown["problems"][1]
    assert "only on tape" in shown["problems"][0]


def test_a_fileset_has_the_form_that_coffea_takes(bed: MadeUpFederation) -> None:
    done = run("files", D1, "--fileset", "Events", "--scheme", "root", "--filter-name", "b*")
    told = {"title": "Muons", "doi": "10.5072/d1", "record_id": None}
    assert (done.returncode, json.loads(done.stdout)) == (0, {D1: {"files": {ROOT: "Events"}, "metadata": told}})


def test_a_fileset_warns_of_other_files_and_its_advice_leaves_them_out(bed: MadeUpFederation) -> None:
    bed.publish("atlas.open:mixed", dict.fromkeys(("x.root", "y.pool.root.1", "x.root.md5", "README.md"), b"a"))
    words = ("files", "atlas.open:mixed", "--fileset", "Events")
    done = run(*words)
    assert (done.returncode, len(json.loads(done.stdout)["atlas.open:mixed"]["files"])) == (0, 4)
    assert "README.md" in done.stderr
    done = run(*words, *shlex.split(done.stderr)[-2:])
    names = [url.rpartition("/")[2] for url in json.loads(done.stdout)["atlas.open:mixed"]["files"]]
    assert (names, done.stderr) == (["x.root", "y.pool.root.1"], "")


def test_a_fileset_names_the_files_of_macos_that_look_like_root_files(bed: MadeUpFederation) -> None:
    bed.publish("atlas.open:mac", dict.fromkeys(("x.root", "sub/._x.root"), b"a"))
    done = run("files", "atlas.open:mac", "--fileset", "Events", "--filter-name", "*.root")
    assert (done.returncode, "has sub/._x.root, which macOS" in done.stderr) == (0, True)


@pytest.mark.parametrize("told", [{"state": "SUSPENDED"}, {"suspended": [{"scope": "atlas.open", "name": "part"}]}])
def test_suspended_data_need_the_flag(
    bed: MadeUpFederation, told: dict[str, object], caplog: pytest.LogCaptureFixture
) -> None:
    bed.cms.records[D1].update(told)
    done = run("files", D1)
    assert (done.returncode, done.stdout) == (1, "")
    assert "add --allow-suspended" in done.stderr
    done = run("files", D1, "--allow-suspended")
    assert (done.returncode, len(done.stdout.splitlines())) == (0, 2)
    assert "SUSPENDED" in caplog.text


@pytest.mark.parametrize(
    ("arguments", "code", "said"),
    [
        (["atlas.open:empty"], 1, "there are no files in atlas.open:empty"),
        ([D1, "--filter-name", "*.txt"], 1, f"none of the 2 files in {D1} matches *.txt"),
        ([D1, "muons"], 1, "'muons' has no scope"),
        ([D1, "--from", "ftp://example.org"], 2, "is not an address of a Rucio server"),
        ([D1, "--json", "--fileset", "Events"], 2, "not both"),
        ([D1, "--scheme", "file"], 2, "needs an account"),
    ],
)
def test_no_answer_is_empty_without_its_cause(
    bed: MadeUpFederation, arguments: list[str], code: int, said: str
) -> None:
    bed.publish("atlas.open:empty", {})
    done = run("files", *arguments)
    assert (done.returncode, done.stdout) == (code, "")
    assert said in done.stderr


def test_a_closed_pipe_gives_no_traceback(bed: MadeUpFederation) -> None:
    bed.publish("atlas.open:many", {f"{number:0200}": b"" for number in range(1000)})
    bed.cms.page = 1000
    line = f"{sys.executable} -m nsync files atlas.open:many | head -1"
    done = subprocess.run(["sh", "-c", line], capture_output=True, text=True, check=True)
    assert (len(done.stdout.splitlines()), done.stderr) == (1, "")
