"""Writes what nsync assumes about the installed Rucio into `assumptions.json`.

    python -m tools.assumptions            replaces the facts of this line of releases
    python -m tools.assumptions --check    prints the differences, and fails if there is one

Run it with each release in `release.TESTED`: put the folder of one on the PYTHONPATH.
"""

from __future__ import annotations

import json
import os
import sys
import tempfile
from pathlib import Path

FUNCTIONS = {
    # nsync wraps or replaces these in Rucio's server.
    "rucio.core.credential": "get_signed_url",
    "rucio.core.did": "add_dids attach_dids_to_dids detach_dids resurrect set_status",
    "rucio.core.did_meta_plugins": "delete_metadata set_metadata set_metadata_bulk",
    "rucio.core.opendata": (
        "_generate_download_urls add_opendata_did delete_opendata_did list_replicas update_opendata_did"
        " update_opendata_meta"
    ),
    "rucio.core.permission": "has_permission load_permission_for_vo",
    "rucio.core.replica": "add_replicas delete_replicas",
    "rucio.gateway.opendata": "add_opendata_did delete_opendata_did update_opendata_did",
    "rucio.gateway.replica": "list_replicas",
    "rucio.web.rest.flaskapi.v1.dids": "parse_scope_name",
    "rucio.web.rest.flaskapi.v1.opendata": "parse_scope_name",
    # Its client calls these private methods.
    "rucio.client.baseclient": "BaseClient._BaseClient__read_token BaseClient._get_exception BaseClient._send_request",
}
FURTHER_TABLES = ("rules_hist_recent", "rules_history", "tokens")
"""The tables that nsync writes only through Rucio's models, so `schema_version` lacks them."""

_CONFIG = "[common]\n[policy]\n[cache]\nurl = {folder}/none\n[database]\ndefault = sqlite://\n"


def main(only_checks: bool) -> int:
    from nsync.rucio_access.host import assumptions, release, schema_version

    line, stored = release.line(release.installed()), assumptions.stored()
    tables = sorted({*schema_version.COLUMNS, *schema_version.needed_columns(), *FURTHER_TABLES})
    subjects = [*tables, *(f"{module}:{name}" for module, names in FUNCTIONS.items() for name in names.split())]
    if only_checks:
        found = [*assumptions.differences(line), *(f"{name} is not listed" for name in subjects if name not in stored)]
        print("\n".join(found), end="")
        return 1 if found else 0

    for subject in subjects:
        lines_by_fact = {fact: set(lines) - {line} for fact, lines in stored.get(subject, {}).items()}
        for fact in assumptions.facts_of(subject):
            lines_by_fact.setdefault(fact, set()).add(line)
        stored[subject] = {fact: sorted(lines) for fact, lines in sorted(lines_by_fact.items()) if lines}
    assumptions.FILE.write_text(_with_a_line_for_each_fact(stored), encoding="utf-8")
    return 0


def _with_a_line_for_each_fact(stored: dict[str, dict[str, list[int]]]) -> str:
    blocks = []
    for subject, facts in sorted(stored.items(), key=lambda item: (":" in item[0], item[0])):
        lines = ",\n".join(f"    {json.dumps(fact)}: {json.dumps(lines)}" for fact, lines in facts.items())
        blocks.append(f"  {json.dumps(subject)}: {{\n{lines}\n  }}")
    return "{\n" + ",\n".join(blocks) + "\n}\n"


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:  # Rucio's modules cannot be imported without a rucio.cfg
        config = Path(folder, "rucio.cfg")
        config.write_text(_CONFIG.format(folder=folder))
        os.environ["RUCIO_CONFIG"] = str(config)
        sys.exit(main(only_checks=sys.argv[1:] == ["--check"]))
