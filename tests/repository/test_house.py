"""Tests of the rules for readable source code that a program can check."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

import nsync

SOURCE = Path(nsync.__file__).parent
ROOT = Path(__file__).parents[2]


def test_no_index_assigns() -> None:
    """`a[b := c]` is a SyntaxError in Python 3.9, which neither ruff nor mypy reports."""
    texts = {path: path.read_text(encoding="utf-8") for path in SOURCE.rglob("*.py")}
    trees = {path: ast.parse(text) for path, text in texts.items() if re.search(r"\[[\s(]*\w+ :=", text)}
    indexes = (
        (path, node) for path, tree in trees.items() for node in ast.walk(tree) if isinstance(node, ast.Subscript)
    )
    assert [f"{path}:{node.lineno}" for path, node in indexes if isinstance(node.slice, ast.NamedExpr)] == []


@pytest.mark.parametrize(
    ("pattern", "home"),
    [
        (r'option\(\s*"--json"', "cli/options.py"),
        (r'option\(\s*"--yes"', "cli/options.py"),
        (r"(?m)^(EXIT_\w+|ATTENTION) = \d", "common/exit_codes.py"),
    ],
)
def test_what_all_commands_share_is_declared_once(pattern: str, home: str) -> None:
    found = {
        str(path.relative_to(SOURCE))
        for path in SOURCE.rglob("*.py")
        if re.search(pattern, path.read_text(encoding="utf-8"))
    }
    assert found == {home}


_OF_ROWS = {"_asdict", "_field_defaults", "_fields", "_make", "_mapping", "_replace"}
"""Public members of named tuples and of SQLAlchemy's rows, whose underscore avoids field names."""
_OF_LIBRARIES = {
    # Rucio's client has no public way to read a renewed token, or to ask a path that it lacks.
    "client/credentials.py": {"_BaseClient__read_token"},
    "client/reader/own_server.py": {"_get_exception", "_send_request"},
    # Rucio tells in no other way which function makes the paths of an RSE.
    "rucio_access/tables/paths.py": {"_DEFAULT_LFN2PFN", "_get_default_algorithm", "_get_one_algorithm"},
    # A forked child must end as a program does, and must not use its parent's connections.
    "testbed/programs/warm.py": {"_ENGINE", "_MAKER", "_run_exitfuncs", "_shutdown"},
}
"""The private members of other libraries that nsync cannot do without."""
_MAY_BE_FOREIGN = re.compile(r"\.(?<!self\.)_(?!_|replace\b|asdict\b)|import (\([^)]*|.*)\b_[A-Za-z]")
"""Spares the parsing of most modules."""


def _foreign_private_names(module: ast.Module) -> set[str]:
    """Returns the private names that a module imports, or uses without defining them. A class may
    use what it inherits."""
    defined, used, imported = set(), set(), set()
    for node in ast.walk(module):
        if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)):
            defined.add(node.name)
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            defined.add(node.id)
        elif isinstance(node, ast.ImportFrom):
            imported.update(alias.name for alias in node.names)
        elif isinstance(node, ast.Attribute):
            owner = node.value.func if isinstance(node.value, ast.Call) else node.value
            if getattr(owner, "id", None) not in ("self", "cls", "super", "os"):  # `os._exit` is public
                used.add(node.attr)
            elif isinstance(node.ctx, ast.Store):
                defined.add(node.attr)
    return {name for name in (used - defined - _OF_ROWS) | imported if name[0] == "_" and not name.endswith("__")}


def test_no_module_uses_the_private_members_of_another() -> None:
    """If this fails, give the member a public name. For a public class, hand over its inner object
    instead, as `finder_of` does."""
    found = {}
    for path in SOURCE.rglob("*.py"):
        text = path.read_text(encoding="utf-8")
        if _MAY_BE_FOREIGN.search(text) and (names := _foreign_private_names(ast.parse(text))):
            found[path.relative_to(SOURCE).as_posix()] = names
    assert found == _OF_LIBRARIES


def test_only_the_file_system_reads_the_call_stack_and_nothing_parses_source() -> None:
    pattern = re.compile(
        r"_getframe|currentframe|(walk|extract)_stack|inspect\.stack|\.f_back|(?m:^(import|from) ast\b)"
    )
    found = [path for path in SOURCE.rglob("*.py") if pattern.search(path.read_text(encoding="utf-8"))]
    assert found == [SOURCE / "client/filesystem/spec.py"]


def test_examples_import_only_public_packages() -> None:
    for path in sorted((ROOT / "examples").glob("*.py")):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("nsync"):
                assert node.module in ("nsync", "nsync.client", "nsync.crdt"), f"{path.name} imports {node.module}"


_MARKING = re.compile(
    r"\b(?:(?:COMPARISONS|COUNTS)\.mark\w*|(?:comparisons|sums|table)\.(?:mark_all\w*|renew_all)|comparisons\.add"
    r"|add_to_counts|recount_(?:all|checked)|due\.recount)\(|\.mark\(\)"
)


def test_only_one_module_marks_sums_comparisons_and_counts() -> None:
    """If this fails, list the change in `Catalogue.changes`, or call a function of `stale`."""
    found = {
        str(path.relative_to(SOURCE))
        for path in SOURCE.rglob("*.py")
        if _MARKING.search(path.read_text(encoding="utf-8"))
    }
    assert found == {
        "rucio_bridge/capture/stale.py",
        # These own the tables of comparisons and counts.
        "store/due.py",
        "store/comparisons.py",
        "rucio_bridge/copies/tables.py",
        # A check or a hold state changes no entry, and the store is below the bridge.
        "store/update/deriver.py",
    }


_ABOUT_SECRETS = {
    "docs/operator/footprint.md",
    "docs/reference/api.md",
    "docs/reference/client.md",
    "docs/reference/membership.md",
    "docs/reference/options.md",
    "docs/started/glossary.md",
    "docs/started/programmer.md",
    "docs/user/uploading.md",
    "src/nsync/cli/charter.py",
    "src/nsync/instance/config.py",
    "src/nsync/instance/option_table.py",
    "src/nsync/monitoring/checks/federation.py",
    "src/nsync/records/doubts.py",
    "src/nsync/records/secret_files.py",
    "src/nsync/signing.py",
    "src/nsync/store/token_key.py",
    "src/nsync/federation",
    "docs/developer",
}


def test_a_private_key_is_always_a_secret() -> None:
    """An operator must never read "publish a private key". What `private_metadata` names is a
    private field. If a further file does speak of a cryptographic key, list it above."""
    found = []
    for path in [*(ROOT / "src").rglob("*.py"), *(ROOT / "docs").rglob("*.md")]:
        name = path.relative_to(ROOT)
        is_about_secrets = any(str(part) in _ABOUT_SECRETS for part in (name, *name.parents))
        for line in path.read_text(encoding="utf-8").lower().splitlines():
            if "private key" in line and (not is_about_secrets or re.search("metadata|draft|publish", line)):
                found.append(f"{name}: {line.strip()}")
    assert found == []


_REPLACED_WORDS = {
    r"vouch\w*": "trust",
    r"slips?": "typo",
    r"stamp(s|ed)?": "timestamp",
    r"void(s|ed)?": "without effect",
    r"anchors?": "the newest charter that the node has accepted",
    r"outbox": "the queue of unpublished changes",
    r"leftovers?": "a row that stays",
    r"drain(s|ed)?": "publish",
    r"materiali[sz]e[sd]?": "write",
}
"""Words of the implementation, each with what users read in its place."""
_STORED_OR_PINNED = {
    "charter anchor",
    "documents anchor",
    "drained while restored",
    "faults of earlier drains",
    "has no stamp",
    "stamp against restores",
}
"""Names of stored values, and an error of the conformance vectors."""


def _replaced_words_in(text: str) -> list[str]:
    """Codes, files and links do not count, such as `stamp-ahead` and `nsync.key.anchor`."""
    return [
        f"write {better!r} for {found[0]!r} in: {text.strip()}"
        for word, better in _REPLACED_WORDS.items()
        if (found := re.search(rf"(?<![\w.`#/-]){word}(?![\w`-])", text, re.IGNORECASE))
    ]


def test_messages_use_ordinary_words() -> None:
    found = []
    for path in SOURCE.rglob("*.py"):
        source = path.read_text(encoding="utf-8")
        if "migrations" in path.parts or not _replaced_words_in(source):
            continue
        nodes = list(ast.walk(ast.parse(source)))
        # Docstrings and the texts of assertions are for developers.
        skipped = {node.value for node in nodes if isinstance(node, ast.Expr)}
        skipped |= {node.msg for node in nodes if isinstance(node, ast.Assert) and node.msg}
        for node in nodes:
            text = node.value if isinstance(node, ast.Constant) and node not in skipped else None
            is_message = isinstance(text, str) and " " in text and not re.search("SELECT|TABLE", text)
            if is_message and text not in _STORED_OR_PINNED:
                found += _replaced_words_in(str(text))
    assert found == []


def test_the_manual_uses_ordinary_words() -> None:
    found = []
    for folder in ("started", "user", "operator"):
        for path in (ROOT / "docs" / folder).glob("*.md"):
            for line in path.read_text(encoding="utf-8").splitlines():
                found += [f"{path.name}: {advice}" for advice in _replaced_words_in(line)]
    assert found == []


def test_a_function_that_is_named_like_a_list_returns_one() -> None:
    """Name one that writes for what it does. Commands and the guards of Rucio's routes have the
    names of these."""
    returns_no_list = re.compile(r"def (_?list(?:_\w+)?)\([^)]*\) -> (?:None|bool|int):")
    found = []
    for path in SOURCE.rglob("*.py"):
        if path.relative_to(SOURCE).parts[0] not in ("cli", "web"):
            found += returns_no_list.findall(path.read_text(encoding="utf-8"))
    assert found == []


def test_no_module_repeats_the_glossaries() -> None:
    """Copies of a definition soon differ. A few tables of cases begin their rows with terms too."""
    tables_of_cases = {"transport/protocol/messages.py"}
    pages = (ROOT / "docs/started/glossary.md", ROOT / "docs/developer/words.md")
    terms = {term for page in pages for term in re.findall(r"(?m)^\| ([\w ]+) \|", page.read_text(encoding="utf-8"))}
    found = set()
    for path in SOURCE.rglob("*.py"):
        header = path.read_text(encoding="utf-8").partition('\n"""')[0]
        if len(terms.intersection(re.findall(r"(?m)^    (\w[\w ]*?)  +\w", header))) > 2:
            found.add(str(path.relative_to(SOURCE)))
    assert found <= tables_of_cases
