"""Reads the documents: what they say, and the commands in them.

Commands stand in blocks of code, or between backticks. A block that begins with ```console shows
what people type, one after another, and what they see:

    atlas$ nsync testbed partition cms
    cut off: cms

`atlas$` is the operator of atlas, and `alice@cms$` is a user of cms. These blocks are played
(tests/system/documentation/test_console_blocks.py), and so are the programs in ```python that
follow them. Pages that cannot share a testbed have members of their own (test_own_members.py
there). The four starting pages are played too (test_starting_pages.py). In all other blocks, it is
only checked that the commands exist.
"""

from __future__ import annotations

import ast
import re
import shlex
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from nsync.rucio_access.host import release

ROOT = Path(__file__).parents[2]
DOCUMENTS = [*sorted(ROOT.glob("*.md")), *sorted(ROOT.glob("deploy/**/*.md")), *sorted(ROOT.glob("docs/**/*.md"))]
WITH_OWN_MEMBERS = {
    name: ROOT / f"docs/operator/{name}.md" for name in ("ending", "grants", "members", "monitoring", "sidecar")
}
"""The pages that change who is a member, stop a node, or show the state of a whole federation."""
ANSWERS = (0, 3, 4, 5)
"""The exit codes with which a command has done what it should (docs/reference/codes.md)."""

_FENCED = re.compile(r"^```(\w*)\n(.*?)^```$", re.DOTALL | re.MULTILINE)
_INDENTED = re.compile(r"(?:(?<=\n\n)|\A)(?: {4,}.*\n+)+")
_PROMPT = re.compile(r"^\s*([\w@]*)\$ +(?=\S)")
_INSERTED = re.compile(r"\$\(([^()]*)\)")
_PROGRAM = re.compile(r"^(?:docker compose exec \S+ )?(?:\S*/)?(?=(?:nsync|rucio)(?: |$))")
_QUOTED = re.compile(r"['`]((?:nsync|rucio) [^'`]*[^'`\s])['`]")
_DRAWING = re.compile(r"[─│▼▲►◄]")


class Step(NamedTuple):
    """Holds a command of a played block, who types it, and what the document shows of its
    output."""

    line: int
    who: str
    command: str
    shown: str


def steps(document: Path) -> list[Step]:
    """Returns all commands of the played blocks, in their order. The one who typed last also runs
    the programs in Python."""
    text = document.read_text(encoding="utf-8")
    found: list[Step] = []
    for block in _FENCED.finditer(text):
        first = text.count("\n", 0, block.start()) + 2
        if block[1] == "python" and found:
            found.append(Step(first, found[-1].who, f"python - << 'END'\n{block[2]}END", ""))
        if block[1] != "console":
            continue
        for number, line in enumerate(block[2].splitlines(), first):
            if prompt := _PROMPT.match(line):
                found.append(Step(number, prompt[1], line[prompt.end() :], ""))
            else:
                found[-1] = found[-1]._replace(shown=f"{found[-1].shown}{line}\n")
    return found


def does_as_shown(step: Step, seen: str, code: int) -> bool:
    """Compares what one sees with what the document shows. `rucio` often ends with 0 after an
    error."""
    parts = [re.escape(part.strip()) for part in plain(step.shown or "...").split("...")]
    return code in ANSWERS and "ERROR" not in seen and re.fullmatch(".*".join(parts), plain(seen)) is not None


def plain(text: str) -> str:
    """Returns a text without colours, with single spaces, and with # for each number that may
    differ."""
    text = re.sub(r"\x1b\[[\d;]*m", "", text)
    return " ".join(re.sub(r"\d{4}-\d\d-\d\d|\d+:\d\d:\d\d|\d{3,}|\b\d+(?= m?s\b)", "#", text).split())


def blocks(document: Path) -> list[str]:
    """Returns the fenced blocks of code, and then the indented ones. Continued lines are joined."""
    text = document.read_text(encoding="utf-8").replace("\\\n", " ")
    fenced = [code for _, code in _FENCED.findall(text)]
    indented = [textwrap.dedent(block) for block in _INDENTED.findall(_FENCED.sub("", text))]
    return [block.strip() for block in (*fenced, *indented)]


def commands(document: Path) -> Iterator[list[str]]:
    """Yields the words of each command of nsync and Rucio that a document names, wherever it
    stands."""
    text = document.read_text(encoding="utf-8").replace("\\\n", " ")  # joins continued lines
    text = re.sub(r"(?s)### Upgrade steps\n.*?\n#", "#", text)  # they name what is gone
    lines = [line for kind, code in _FENCED.findall(text) if kind != "python" for line in code.splitlines()]
    text = _FENCED.sub("", text)
    lines += [line for block in _INDENTED.findall(text) for line in block.splitlines()]
    lines += [" ".join(code.split()) for code in re.findall(r"`([^`]+)`", _INDENTED.sub("\n", text))]
    for line in lines:
        if not _DRAWING.search(line):
            yield from commands_in_line(line)


def commands_in_texts(module: Path) -> Iterator[list[str]]:
    """Yields the words of each command that stands in quotes or backticks in a text of a Python
    module. X stands for what is put into the text when it is used."""
    for node in ast.walk(ast.parse(module.read_text(encoding="utf-8"))):
        parts = node.values if isinstance(node, ast.JoinedStr) else [node]
        values = [part.value if isinstance(part, ast.Constant) else _inserted(part) for part in parts]
        text = "".join(value for value in values if isinstance(value, str))
        for command in _QUOTED.findall(text):
            yield from _commands_in(" ".join(command.split()))


def _inserted(part: ast.AST) -> str:
    """Returns what stands for a value in a text: X, or the command that `set_command` makes."""
    call = part.value if isinstance(part, ast.FormattedValue) else None
    if isinstance(call, ast.Call) and ast.unparse(call.func) == "release.set_command":
        return release.set_command(ast.literal_eval(call.args[0]), unset=bool(call.keywords))
    return "X"


def commands_in_line(line: str) -> Iterator[list[str]]:
    """Yields the words of each command in a line of a block, which may begin with a prompt."""
    return _commands_in(_PROMPT.sub("", line))


def _commands_in(line: str) -> Iterator[list[str]]:
    """Yields the commands of one line of a shell, also those in $(…) and after &&."""
    for inner in _INSERTED.findall(line):
        yield from _commands_in(inner)
    for part in re.split(r" > |&&|;|\||\(|\)", _INSERTED.sub("X", line)):
        if program := _PROGRAM.match(part.strip()):
            yield shlex.split(part.strip()[program.end() :], comments=True)
