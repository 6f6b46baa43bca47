"""Tests that nsync can be installed beside Rucio, and that its core runs without Rucio on several
versions of Python.

Each test makes a virtual environment with packages from a package index. This takes a minute, so
all are made at the same time.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Optional

import pytest

from tests.support.programs.venvs import ROOT, clean, fresh, run
from tests.support.testbeds import open_directory

RUCIO = ("rucio==41.5.1",)
VERSIONS = ("3.9", "3.15")
"""The oldest and the newest Python."""
pytestmark = [pytest.mark.installation, pytest.mark.timeout(900)]  # other Pythons run whole suites

PURE = ("tests/conformance", "tests/property/test_store.py", "tests/library/test_namespace.py")
"""The tests of the library alone. The workflows run the whole suite on each version of Python."""


def interpreter(version: str) -> Optional[str]:
    """Returns a Python of `version` that really starts, or None. A version manager may have put a
    program on the search path that does not start."""
    candidates = [
        shutil.which(f"python{version}"),
        *sorted(Path(sys.base_prefix).parent.glob(f"{version}.*/bin/python{version}")),
    ]
    starts = (
        str(c)
        for c in candidates
        if c and subprocess.run([c, "-c", "import venv, ensurepip"], capture_output=True).returncode == 0
    )
    return next(starts, None)


def beside_rucio(directory: Path) -> None:
    """Checks what `pip install rucio-nsync[rucio]` gives to an instance of Rucio."""
    python = fresh(sys.executable, directory / "venv", f"{ROOT}[rucio]", *RUCIO)
    assert "No broken requirements" in run(python, "-m", "pip", "check")
    installed = run(python, "-m", "pip", "freeze")
    assert all(f"{pin}\n" in installed for pin in RUCIO), "Rucio must keep the version that was asked for"
    assert all((directory / "venv" / "bin" / command).exists() for command in ("nsync", "rucio-nsync"))
    assert "Exit codes" in run(directory / "venv" / "bin" / "nsync", "--help", cwd=directory)
    code = "import nsync, sqlalchemy; print(nsync.__file__, sqlalchemy.create_engine('sqlite+nsync://').dialect.name)"
    where, dialect = run(python, "-c", code, cwd=directory).split()
    assert where.startswith(str(directory))
    assert dialect == "sqlite"
    serve = (
        "from rucio.web.rest.flaskapi.v1.main import application as a; print(*(r.rule for r in a.url_map.iter_rules()))"
    )
    config = directory / "rucio.cfg"
    config.write_text("[database]\ndefault = sqlite+nsync://\n[policy]\n[api]\nendpoints_add = nsync\n[common]\n")
    assert "/nsync/instances" in run("env", f"RUCIO_CONFIG={config}", python, "-c", serve, cwd=directory)
    assert run(
        python, "-c", "from nsync.store import migrations; print(migrations.newest())", cwd=directory
    ).strip() not in ("", "None")


def documented() -> list[str]:
    """Returns the commands by which the README and the manual install nsync beside a server."""
    pages = [ROOT / "README.md", *sorted((ROOT / "docs" / "operator").glob("*.md")), ROOT / "docs/developer/testbed.md"]
    found = [one for page in pages for one in re.findall(r"`(pip install '?\.[^`]*)`", page.read_text())]
    installing = (ROOT / "docs" / "operator" / "installing.md").read_text()
    (form,) = re.findall("pip install .*", installing)
    extras = re.findall(r"^\|[^|]+\| `(\.\[.*?\])` \|", installing, re.M)
    assert {".[rucio]", ".[testbed]"} <= set(extras)
    return list(dict.fromkeys([*found, *(form.replace(".[rucio]", one) for one in extras)]))


@pytest.mark.parametrize("release", ["37.7.1", "38.6.1", "40.4.2"])
def test_the_manual_leaves_an_installed_rucio_as_it_is(release: str, tmp_path: Path) -> None:
    # Rucio 37 sets no upper limit, but all these releases are older than SQLAlchemy 2.1.
    python = fresh(sys.executable, tmp_path / "venv", f"rucio[postgresql]=={release}", "sqlalchemy<2.1")
    before = set(run(python, "-m", "pip", "freeze").split())
    for wanted in documented():
        run("env", f"PATH={python.parent}:{os.environ['PATH']}", "sh", "-c", f"{wanted} --quiet --no-compile")
        after = run(python, "-m", "pip", "freeze")
        assert before <= set(after.split()), wanted
        assert not re.search("rucio.clients", after), wanted
    assert "No broken requirements" in run(python, "-m", "pip", "check")
    config = tmp_path / "rucio.cfg"
    config.write_text(f"[database]\ndefault = sqlite://\n[policy]\n[common]\n[cache]\nurl = {tmp_path}/none\n")
    run("env", f"RUCIO_CONFIG={config}", python, "-c", "import rucio.web.rest.flaskapi.v1.main", cwd=tmp_path)


def test_the_extras_for_users_keep_an_installed_client(tmp_path: Path) -> None:
    python = fresh(sys.executable, tmp_path / "venv", "rucio-clients==38.5.5")
    run(python, "-m", "pip", "install", "--quiet", "--no-compile", ".[client,producer]")
    assert re.findall(r"^rucio(?:.clients)?==.*", run(python, "-m", "pip", "freeze"), re.M)[0].endswith("s==38.5.5")
    assert "No broken requirements" in run(python, "-m", "pip", "check")


def test_doctor_names_two_releases_and_its_command_fixes_them(tmp_path: Path) -> None:
    python = fresh(sys.executable, tmp_path / "venv", "rucio==38.6.4", f"{ROOT}[rucio]")
    run(python, "-m", "pip", "install", "--quiet", "--no-compile", "rucio-clients==41.5.1")
    config = tmp_path / "rucio.cfg"
    config.write_text(f"[database]\ndefault = sqlite+nsync://\n[policy]\n[common]\n[cache]\nurl = {tmp_path}/none\n")

    def doctor() -> str:
        environment = {**clean(), "RUCIO_CONFIG": str(config)}
        done = subprocess.run(
            [python, "-m", "nsync", "doctor", "--verbose"], env=environment, capture_output=True, text=True
        )
        assert done.returncode == 4, done.stderr
        assert "Traceback" not in done.stderr, done.stderr
        return done.stdout

    (mends,) = re.findall("PROBLEM rucio packages: rucio 38.6.4 and rucio-clients 41.5.1 .*? run '(.*?)'", doctor())
    run(python, "-m", *mends.split())
    assert "ok      rucio packages" in doctor()


WITH_FLOORS = (
    *PURE,
    *(f"tests/transport/test_{name}.py" for name in ("tls", "headers", "limits", "gossip")),
    *("tests/store/test_migrations.py", "tests/web/test_login.py", "tests/rucio_bridge/node/test_two_nodes.py"),
)
"""Tests that use each dependency, most of all aiohttp."""


def test_the_oldest_dependencies_that_are_allowed_work(tmp_path: Path) -> None:
    listed = (ROOT / "pyproject.toml").read_text().partition("\ndependencies = [")[2].partition("\n]")[0]
    needed = re.findall(r'^ +"([\w-]+)>=([\d.]+)[^";]*(;[^"]+)?"', listed, re.M)
    floors = [f"{name}=={floor}{marker}" for name, floor, marker in needed]
    assert len(floors) == len(listed.strip().splitlines())
    tools = ("pytest", "hypothesis", "pytest-timeout", "psutil", "gunicorn")
    python = fresh(
        sys.executable,
        tmp_path / "venv",
        f"{ROOT}[rucio]",
        *RUCIO,
        *floors,
        *tools,
        "rucio[postgresql]",
    )
    assert " passed" in run(python, "-m", "pytest", "-q", "-m", "not postgres", *WITH_FLOORS, timeout=850)


def without_rucio(interpreter: str, directory: Path) -> None:
    """Installs the package without Rucio, and runs tests that need no Rucio."""
    python = fresh(interpreter, directory / "venv", str(ROOT), "pytest", "hypothesis", "pytest-timeout")
    shutil.copytree(ROOT / "tests", directory / "tests", ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copytree(ROOT / "docs", directory / "docs")  # the rules decide the tiers
    shutil.copy(ROOT / "pyproject.toml", directory)
    assert run(python, "-c", "import nsync; print(nsync.__file__)", cwd=directory).startswith(str(directory)), (
        "the installed package must be imported, and not the source"
    )
    assert " passed" in run(python, "-m", "pytest", "-q", "-m", "not postgres", *PURE, cwd=directory)
    assert "rucio is not installed here" in run(python, "-m", "pytest", "--collect-only", cwd=directory), (
        "pytest must say that the other tests are left out"
    )


@pytest.fixture(scope="module")
def environments(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Future[None]]]:
    """Starts all installations at once. Each test waits for its own."""
    with ThreadPoolExecutor() as pool:
        jobs = {"rucio": pool.submit(beside_rucio, tmp_path_factory.mktemp("rucio"))}
        for version in VERSIONS:
            found = interpreter(version)
            if found is not None:
                jobs[version] = pool.submit(without_rucio, found, tmp_path_factory.mktemp(f"python{version}"))
        yield jobs


def test_beside_rucio_pip_finds_nothing_broken(environments: dict[str, Future[None]]) -> None:
    environments["rucio"].result()


@pytest.mark.parametrize("version", VERSIONS)
def test_the_core_runs_without_rucio_on(version: str, environments: dict[str, Future[None]]) -> None:
    if version not in environments:
        pytest.skip(f"there is no python{version} here that starts: the core is not tested on it")
    environments[version].result()


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("source", ["wheel", "git"])
def test_the_demo_runs_outside_the_checkout(source: str, version: str) -> None:
    found = interpreter(version)
    if found is None:
        pytest.skip(f"put python{version} on the PATH")
    with open_directory() as directory:
        url = f"git+file://localhost{ROOT}"  # the pip of Python 3.9 refuses a URL without a host
        if source == "wheel":
            run(sys.executable, "-m", "pip", "wheel", "--no-deps", "--wheel-dir", directory, ROOT)
            url = next(directory.glob("*.whl")).as_uri()
        python = fresh(found, directory / "venv", f"rucio-nsync[testbed] @ {url}")
        report = json.loads(run(python.with_name("nsync"), "demo", "--json", cwd=directory))
    assert len(report["rows"]) == 3
    assert report["downloaded_files"] > 0
    assert report["repaired_files"] == 2


def test_programs_federate_without_any_extra_and_one_brings_the_driver(tmp_path: Path) -> None:
    python = fresh(sys.executable, tmp_path / "venv", str(ROOT))
    shutil.copy(ROOT / "examples/three_peers.py", tmp_path)
    assert run(python, "three_peers.py", cwd=tmp_path).count("shows atlas.root cms.root dune.root") == 3
    run(python, "-m", "pip", "install", "--quiet", f"{ROOT}[postgresql]")
    assert run(python, "-c", "import psycopg; print(psycopg.pq.__impl__)", cwd=tmp_path).strip() == "binary"
