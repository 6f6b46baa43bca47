"""Prints the coverage of each package, from the JSON report of coverage.py: `make coverage`."""

from __future__ import annotations

import json
import sys
from collections import Counter, defaultdict
from pathlib import Path

COUNTS = ("covered_lines", "num_statements", "covered_branches", "num_branches")


def main(report: Path) -> None:
    sums: dict[str, Counter[str]] = defaultdict(Counter)
    for path, file in json.loads(report.read_text(encoding="utf-8"))["files"].items():
        first, *below = Path(path).relative_to("src/nsync").parts
        for package in (first if below else "(modules)", "(all)"):
            sums[package].update({name: file["summary"][name] for name in COUNTS})
    print(f"{'package':14} {'lines':>8} {'branches':>8}")
    for package, counts in sorted(sums.items()):
        lines = counts["covered_lines"] / counts["num_statements"]
        branches = counts["covered_branches"] / max(1, counts["num_branches"])
        print(f"{package:14} {lines:8.1%} {branches:8.1%}")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
