"""Runs `nsync download` as a reader, and tells what it has stored."""

import json
from pathlib import Path

from tests.support import cli


def download(*words, code=0):
    """Returns what is said of each file, by its name."""
    done = cli.run("download", *words, "--json")
    assert done.returncode == code, done.stdout + done.stderr
    return {file["did"].partition(":")[2]: file for file in json.loads(done.stdout)}


def here():
    """Returns the bytes of each file below the current folder."""
    return {path.as_posix(): path.read_bytes() for path in Path().rglob("*") if path.is_file()}
