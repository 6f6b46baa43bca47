"""Tests that the manual promises no limit on an attacker without a test."""

from __future__ import annotations

import re

from tests.support.documentation import ROOT

PAGES = (ROOT / "docs/reference/threats.md", ROOT / "docs/operator/keys.md")


def test_each_cannot_names_a_test_that_exists() -> None:
    text = "\n".join(page.read_text(encoding="utf-8") for page in PAGES)
    rows = [line.strip("| ").split(" | ") for line in text.splitlines() if line.startswith("| ")]
    who = rows[rows.index(["who", "can", "cannot"]) + 1 : rows.index(["who", "makes or sends", "for"])]
    claims = [row[2] for row in who] + [claim for row in rows for claim in re.findall(r"He cannot (.*)", row[1])]
    link = re.compile(r"\[[^\]]+\]\[([\w-]+)\]")
    assert [claim for claim in claims if re.sub(r"\bor\b|\W", "", link.sub("", claim))] == []
    tests = {label: rest for label, *rest in re.findall(r'^\[([\w-]+)\]: (\S+) "(\w+)"$', text, re.MULTILINE)}
    assert set(link.findall(" ".join(claims))) == tests.keys()
    for path, name in tests.values():
        assert f"def {name}(" in (PAGES[0].parent / path).read_text(encoding="utf-8"), name
