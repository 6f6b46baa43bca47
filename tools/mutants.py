"""Runs cosmic-ray on a random sample of the mutants of the merge, and prints those that survive.

    python -m tools.mutants FOLDER [SEED]

It works on a copy in FOLDER, since cosmic-ray edits the source. A second run with the same FOLDER
keeps that source, takes the present tests, and tries only the survivors.
"""

from __future__ import annotations

import json
import os
import random
import shlex
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

MUTATED = ["src/nsync/crdt", "src/nsync/core/catalogue"]
TESTS = [
    "tests/crdt",
    "tests/core/catalogue",
    "tests/core/namespace/test_large_values.py",
    "tests/property/test_concurrent_changes.py",
    "tests/property/test_reference.py",
    "tests/property/test_crdt.py",
    "tests/property/test_laws.py",
    "tests/property/test_convergence.py::test_merging_is_commutative_associative_and_idempotent",
    "tests/property/test_convergence.py::test_a_delta_does_what_a_full_merge_does",
]
"""The fast tests of the core, the quickest first."""
SAMPLE = 300
CPU_S_MAX, MEMORY_BYTES_MAX = 40, 2 << 30
"""These end a mutant that loops. Unlike a time-out, they do not depend on the load of the
machine."""
SESSION, CONFIG = "session.sqlite", "cosmic-ray.toml"


def main(folder: Path, seed: int) -> None:
    is_new = not (folder / SESSION).exists()
    for name in ("src", "tests") if is_new else ("tests",):
        shutil.rmtree(folder / name, ignore_errors=True)
        shutil.copytree(name, folder / name)
    shutil.copy("pyproject.toml", folder)
    os.chdir(folder)
    os.environ.update(PYTHONPATH="src", PYTEST_DISABLE_PLUGIN_AUTOLOAD="1", PYTHONHASHSEED="0")
    # This run shows that the tests pass without a mutant, and compiles all modules for the others.
    subprocess.run(_test_command(), check=True, env={**os.environ, "PYTHONDONTWRITEBYTECODE": ""})
    Path(CONFIG).write_text(
        f"[cosmic-ray]\nmodule-path = {json.dumps(MUTATED)}\ntimeout = 3600\ndistributor.name = 'local'\n"
        f"test-command = {json.dumps(shlex.join(_test_command()))}\n",
        encoding="utf-8",
    )
    if is_new:
        subprocess.run(["cosmic-ray", "init", CONFIG, SESSION], check=True)
        _keep_sample(seed)
    _sql("DELETE FROM work_results WHERE test_outcome = 'SURVIVED'")
    subprocess.run(["cosmic-ray", "exec", CONFIG, SESSION], check=True)
    print(*_sql("SELECT diff FROM work_results WHERE test_outcome = 'SURVIVED' ORDER BY diff"), sep="\n")
    print(*_sql("SELECT test_outcome || ': ' || count(*) FROM work_results GROUP BY test_outcome"), sep="\n")


def _test_command() -> list[str]:
    """Leaves out tests/conftest.py, which takes seconds to import Rucio."""
    limits = ["prlimit", f"--cpu={CPU_S_MAX}", f"--as={MEMORY_BYTES_MAX}"]
    options = ["-xq", "--tb=no", "--noconftest", "-ppytest_timeout", "-ptests.support.plugins.repetitions"]
    return [*limits, sys.executable, "-m", "pytest", *options, "-mnot (system or long)", *TESTS]


def _keep_sample(seed: int) -> None:
    jobs = _sql("SELECT job_id FROM mutation_specs ORDER BY module_path, operator_name, occurrence")
    sample = random.Random(seed).sample(jobs, SAMPLE)
    print(f"{SAMPLE} of {len(jobs)} mutants")
    for table in ("mutation_specs", "work_items"):
        _sql(f"DELETE FROM {table} WHERE job_id NOT IN ({','.join('?' * SAMPLE)})", *sample)


def _sql(query: str, *values: str) -> list[str]:
    """Runs a statement on cosmic-ray's session, and returns the first column."""
    with closing(sqlite3.connect(SESSION)) as connection, connection:
        return [row[0] for row in connection.execute(query, values)]


if __name__ == "__main__":
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    main(Path(sys.argv[1]), int(sys.argv[2]) if len(sys.argv) > 2 else 1)
