"""Writes the commands of nsync's client and the lines of Python that a record's page offers.

Each command means the same to a POSIX shell and to cmd.exe, which knows only double quotes.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Optional

from nsync.records import root_files, tree_paths
from nsync.web.public.pages.file_list import url_for_shells, url_of
from nsync.web.public.pages.head import has_parts


def _stream_url(record: Mapping[str, Any], file: Mapping[str, Any], rows: list[dict[str, Any]]) -> str:
    """Returns the URL of a file in the tree of its record. A file's own page gives its DID."""
    if record["did_type"] == "FILE":
        return f"nsync://{file['scope']}:{file['name']}"
    tree = tree_paths.FileTree((f"{row['scope']}:{row['name']}", row["path"]) for row in rows)
    (path,) = (path for path, did in tree.dids.items() if did == f"{file['scope']}:{file['name']}")
    return tree_paths.url_of(f"{record['scope']}:{record['name']}", path)


def _suits_uproot(row: Mapping[str, Any]) -> bool:
    """Tells whether a file can be the example. fsspec and uproot split an address at a colon."""
    return bool(row["replicas"]) and ":" not in row["path"] and not root_files.is_of_macos(row["path"])


def commands(server: str, record: Mapping[str, Any], rows: list[dict[str, Any]]) -> dict[str, str]:
    """Returns the commands of nsync's client, for a shell or for Python, by what they do."""
    did = f"{record['scope']}:{record['name']}"
    if not re.fullmatch("[A-Za-z0-9][A-Za-z0-9._:/+-]*", did):  # no way to quote it suits both shells
        did = f'"{url_of(server, record)}"'
    where = f'{"--with-parts " if has_parts(record) else ""}--from "{url_for_shells(server)}" {did}'
    commands = {
        "Download and verify the files": f"nsync download --true-names {where}",
        "List their addresses": f"nsync files {where}",
    }
    for_root = [row for row in rows if root_files.is_root(row["path"])]
    has_others = has_parts(record) or len(rows) < record["length"]
    if for_root or has_others:
        label = f"List only the ROOT files{'' if for_root else ', if there are any'}, for ROOT or coffea"
        commands[label] = f'nsync files {where} --filter-name "{root_files.PATTERNS}"'
    if readable := [row for row in for_root if _suits_uproot(row)]:
        path = _stream_url(record, readable[0], rows)
        lines = ["import os, uproot", f"os.environ['NSYNC_FROM'] = {server!r}", f"uproot.open({path!r})"]
        commands["Read a file in Python, without a download"] = "\n".join(lines)
    return commands if rows or has_parts(record) else {}


def for_pandas(rows: list[dict[str, Any]]) -> Optional[str]:
    """Returns the line that reads the first CSV file among these. It needs no client."""
    tables = (row for row in rows if row["url"] and row["path"].lower().endswith((".csv", ".csv.gz")))
    for row in tables:
        if not root_files.is_of_macos(row["path"]):
            compression = ', compression="gzip"' if row["path"].lower().endswith(".gz") else ""
            return f"import pandas; table = pandas.read_csv({row['url']!r}{compression})"
    return None
