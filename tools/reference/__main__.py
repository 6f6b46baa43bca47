"""Rewrites the generated sections of the manual. With --check, only reports outdated pages."""

from __future__ import annotations

import argparse
import os
import re
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

ROOT = Path(__file__).parents[2]
COMMAND = "python -m tools.reference"
END = "<!-- end of generated -->"
CLONE = "git clone REPOSITORY_URL nsync && cd nsync    # a placeholder: nsync has no public address yet"
"""The first command on the page of each role. Only this line names the address of the source."""
SECTION = re.compile(rf"<!-- generated: ([\w ]*\w).*?{END}", re.DOTALL)


def sections() -> dict[str, tuple[str, str]]:
    """Returns the source and the text of each section, by its name."""
    from tools.reference import commands, python_api, rest, tables  # Rucio reads its config when it is imported

    checks = "src/nsync/monitoring/checks/table.py"
    return {
        "clone": ("CLONE in tools/reference/__main__.py", f"    {CLONE}"),
        "commands": ("the help texts in src/nsync/cli", commands.reference()),
        "Python API": ("the docstrings", python_api.reference()),
        "REST routes": ("docs/developer/openapi.yaml", rest.reference()),
        "exit codes": ("src/nsync/common/exit_codes.py or the help texts", tables.exit_code_table()),
        "options": ("src/nsync/instance/option_table.py", tables.option_table()),
        "problems": (checks, tables.code_table(notes=False)),
        "notes": (checks, tables.code_table(notes=True)),
        "readiness": (checks, tables.readiness_table()),
        "metrics": ("src/nsync/common/metrics.py or database_metrics.py", tables.metric_table()),
        "limits": ("src/nsync/common/metrics.py", tables.limit_table()),
    }


def outdated_pages() -> dict[Path, str]:
    """Returns the new text of each page that differs from the code."""
    by_name = sections()
    unused = set(by_name)

    def fill(section: re.Match[str]) -> str:
        source, text = by_name[section[1]]
        unused.discard(section[1])
        return f"<!-- generated: {section[1]}. Edit {source}, then run: {COMMAND} -->\n\n{text}\n\n{END}"

    outdated = {}
    for page in sorted(ROOT.glob("docs/**/*.md")):
        before = page.read_text(encoding="utf-8")
        after = SECTION.sub(fill, before)
        if after != before:
            outdated[page] = after
    if unused:
        sys.exit(f"no page has the generated sections {', '.join(sorted(unused))}")
    return outdated


def main() -> None:
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__)
    parser.add_argument("--check", action="store_true")
    arguments = parser.parse_args()
    with TemporaryDirectory() as directory:
        config = Path(directory, "rucio.cfg")
        config.write_text("[database]\ndefault = sqlite://\n[policy]\npermission = generic\nschema = generic\n")
        os.environ["RUCIO_CONFIG"] = str(config)
        outdated = outdated_pages()
    if outdated and arguments.check:
        names = ", ".join(page.name for page in outdated)
        sys.exit(f"run '{COMMAND}' to update {names}. It overwrites generated sections; each names its source.")
    for page, text in outdated.items():
        page.write_text(text, encoding="utf-8")
        print(f"updated {page.relative_to(ROOT)}")


if __name__ == "__main__":
    main()
