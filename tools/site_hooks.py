"""Adapts pages that are written for the repository to the site: hooks for MkDocs.

Pages link to files outside docs/, such as examples and source code. Each such file becomes a page
below repository/, so that the site is self-contained.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"
OUTSIDE = "repository/"
IMAGES = (".png", ".svg")
LANGUAGES = {".py": "python", ".yml": "yaml", ".yaml": "yaml", ".json": "json", ".sh": "sh"}
BACKGROUND_PAGES = ("developer/", "reference/json.md", "reference/rest.md", "repository/CHANGELOG.md")
"""The search ranks these below the pages for users."""

_LINK = re.compile(r"(?P<before>\]\(|^\[[^\]]+\]: )(?P<path>[\w./-]+)(?=[#) ]|$)", re.MULTILINE)
_LIST_ITEM = re.compile(r"^(?P<marker>- |\d\. ).*(?:\n+  .*)*", re.MULTILINE)
_PROMPT_AS_OUTPUT = re.compile(r'<span class="go">(?P<prompt>\w+\$ )(?P<command>[^<]*)</span>')
"""Pygments knows the prompt `alice@cms$`, but takes a line with `atlas$` for output."""


def on_config(config: MkDocsConfig) -> None:
    config.nav = _expanded(config.nav, set(_named_pages(config.nav)))
    config.mdx_configs["toc"]["slugify"] = _github_anchor


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Adds the files that pages link to, and those that these link to."""
    due = [*DOCS.rglob("*.md"), ROOT / "README.md"]
    seen = set(due)
    while due:
        path = due.pop()
        if _uri(path).startswith(OUTSIDE):
            files.append(File.generated(config, _uri(path), content=_content(path)))
        if path.suffix == ".md":
            linked = set(_linked_files(path)) - seen
            seen |= linked
            due += linked


def on_page_markdown(markdown: str, page: Page, **_: Any) -> str:
    """Redirects links to the pages below repository/. MkDocs then reports broken links."""
    uri = page.file.src_uri
    source = ROOT / uri.removeprefix(OUTSIDE) if uri.startswith(OUTSIDE) else DOCS / uri
    if not source.exists():  # a listing of code has no links
        return markdown
    if uri.startswith(BACKGROUND_PAGES):
        page.meta["search"] = {"boost": 0.3}

    def redirect(link: re.Match[str]) -> str:
        target = (source.parent / link["path"]).resolve()
        if not target.exists():
            return link[0]
        return link["before"] + posixpath.relpath(_uri(target), posixpath.dirname(uri) or ".")

    return _LINK.sub(redirect, _LIST_ITEM.sub(_indented_by_four, markdown))


def on_page_content(html: str, **_: Any) -> str:
    """Marks the operators' prompts, and removes the backslash that GitHub needs before a | in code
    within a table."""
    html = _PROMPT_AS_OUTPUT.sub(r'<span class="gp">\g<prompt></span>\g<command>', html)
    return re.sub(r"<td>.*?</td>", lambda cell: cell[0].replace(r"\|", "|"), html)


def _indented_by_four(item: re.Match[str]) -> str:
    """Adapts a list item with several blocks. GitHub aligns them with the text after the marker,
    whereas MkDocs needs four spaces, and blank lines around the item."""
    if "\n\n" not in item[0]:
        return item[0]
    return "\n" + item[0].replace("\n" + " " * len(item["marker"]), "\n    ") + "\n"


def _github_anchor(heading: str, separator: str) -> str:
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", separator)


def _named_pages(entry: Any) -> Iterator[str]:
    if isinstance(entry, str):
        yield entry
        return
    for child in entry.values() if isinstance(entry, dict) else entry:
        yield from _named_pages(child)


def _expanded(entry: Any, named: set[str]) -> Any:
    """Replaces each pattern in the navigation by the matching pages that are not `named`."""
    if isinstance(entry, str):
        return entry
    if isinstance(entry, dict):
        return {title: _expanded(children, named) for title, children in entry.items()}
    entries = []
    for child in entry:
        if isinstance(child, str) and "*" in child:
            entries += sorted(set(map(_uri, DOCS.glob(child))) - named)
        else:
            entries.append(_expanded(child, named))
    return entries


def _linked_files(page: Path) -> Iterator[Path]:
    for link in _LINK.finditer(page.read_text(encoding="utf-8")):
        target = (page.parent / link["path"]).resolve()
        if target.exists():
            yield target


def _uri(path: Path) -> str:
    """Returns the place of a file or directory among the sources of the site."""
    if path.suffix not in (".md", *IMAGES):
        return f"{OUTSIDE}{path.relative_to(ROOT).as_posix()}.md"
    if path.is_relative_to(DOCS):
        return path.relative_to(DOCS).as_posix()
    return OUTSIDE + path.relative_to(ROOT).as_posix()


def _content(path: Path) -> str | bytes:
    """Returns a page or an image as it is, and anything else as a listing."""
    if path.suffix in (".md", *IMAGES):
        return path.read_bytes()
    if path.is_dir():
        text = "\n".join(sorted(child.name for child in path.iterdir() if child.name != "__pycache__"))
    else:
        text = path.read_text(encoding="utf-8")
    listing = f"`````{LANGUAGES.get(path.suffix, 'text')}\n{text}\n`````"
    return f"---\nsearch: {{exclude: true}}\n---\n# `{path.relative_to(ROOT).as_posix()}`\n\n{listing}\n"
