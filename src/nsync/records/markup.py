"""Reads the texts of a document: plain lines, and abstracts that may hold HTML.

Of HTML only paragraphs, list items, code and links remain, as values. So no markup of a
curator reaches a page. Physicists also write "pT < 20 GeV" and "<pT>", so only a whole tag with a
name that HTML knows is markup, and not even each of those: "<p> = 0.7 GeV" is a mean momentum.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from html.parser import HTMLParser
from itertools import groupby
from typing import Any, NamedTuple, Optional

LINE_CHARS_MAX = 1000
"""Limits a title or a name. A DID has at most 250 characters."""
TEXT_CHARS_MAX = 20_000
"""Limits what is read of an abstract, about six pages. The node reads it in a transaction."""
CUT = "…"
"""Marks the end of a text that was longer than its limit."""

_BLOCKS = frozenset(
    {"p", "div", "br", "hr", "ul", "ol", "li", "dl", "dt", "dd", "pre", "blockquote", "table", "tr", "caption"}
    | {"section", "center", "details", "summary", "figure", "figcaption", "h1", "h2", "h3", "h4", "h5", "h6"}
)
_CELLS = frozenset({"td", "th"})
_UNSEEN = frozenset({"script", "style"})
_OTHERS = frozenset(
    {"a", "b", "i", "u", "em", "strong", "code", "tt", "kbd", "var", "span", "small", "font", "sub", "sup", "img"}
    | {"abbr", "cite", "mark", "thead", "tbody", "tfoot", "html", "body", "iframe"}
)
_SIGNS = {"sub": "_", "sup": "^"}
"""Keeps 10<sup>3</sup> from becoming 103."""

_NAMES = "|".join(sorted(_BLOCKS | _CELLS | _UNSEEN | _OTHERS))
_ATTRIBUTE = r"""\s+[a-z][a-z0-9:-]*\s*=\s*(?:"[^"<]*"|'[^'<]*'|[^\s"'<>]+)"""
_NO_TAGS = (
    r"<(?P<unclosed>[abiu]|script|style)>(?!(?:(?!<(?P=unclosed)[\s>]).)*</(?P=unclosed)>)",
    r"<p>(?=\s*[=≈≃])",  # its end tag may be left out, so its place must tell
    r"(?-i:(?<=[a-z,] )<p>(?= [a-z(~≤≥]|[,.;)]))",
)
"""Matches what has the form of a tag, but is a mean value or a word."""
_MARKUP = re.compile(
    rf"(?!{'|'.join(_NO_TAGS)})(?P<markup></?(?:{_NAMES})(?:{_ATTRIBUTE})*\s*/?>|&#?\w{{1,32}};)|<!--[^<]*?-->|(?P<sign>[<&])",
    re.IGNORECASE | re.ASCII | re.DOTALL,
)
_UNPRINTABLE = re.compile("[\0-\x08\x0e-\x1b\x7f-\x84\x86-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff\ufffe\uffff]")
"""Matches what controls a terminal, turns the direction of writing, or is no UTF-8."""
_LINK = re.compile(r"https?://[^\s/?#\\<>\"]+[^\s\\<>\"]*", re.IGNORECASE)
_SCHEME = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*:")

LinkReader = Callable[[Any], Optional[str]]


class Phrase(NamedTuple):
    """Holds a part of a paragraph, and the address to which it links."""

    text: str
    link: Optional[str] = None


class Paragraph(NamedTuple):
    """Holds a paragraph of an abstract."""

    kind: str
    """What it is: "text", "item" of a list, or "code" with its own line breaks."""
    phrases: tuple[Phrase, ...]

    @property
    def text(self) -> str:
        """Returns its words without links."""
        return "".join(phrase.text for phrase in self.phrases)


def line(value: Any) -> str:
    """Returns a text or a number of JSON as one line, in which nothing is markup. Any other value
    gives an empty one."""
    if type(value) in (int, float) and abs(value) < 2**64:
        return str(value)
    return " ".join(_printable(value, LINE_CHARS_MAX).split()) if isinstance(value, str) else ""


def link(value: Any) -> Optional[str]:
    """Returns an http(s) address that a page may link to; None for all else."""
    text = value.strip() if isinstance(value, str) and len(value) <= LINE_CHARS_MAX else ""
    return text if text.isprintable() and _LINK.fullmatch(text) else None


def reference(value: Any) -> Optional[str]:
    """Returns an http(s) address or a relative one. A page must resolve that before it links to
    it."""
    text = value.strip().replace(" ", "%20") if isinstance(value, str) else ""
    if _SCHEME.match(text):
        return link(text)
    return text if text.isprintable() and 0 < len(text) <= LINE_CHARS_MAX else None


def paragraphs(text: str, read_link: LinkReader = link) -> tuple[Paragraph, ...]:
    """Returns the paragraphs of HTML or plain text. An empty line ends one too."""
    parser = _ParagraphParser(read_link)
    parser.feed(_MARKUP.sub(_only_markup, _printable(text, TEXT_CHARS_MAX)))
    parser.close()
    parser.end_paragraph()
    return tuple(parser.paragraphs)


def code(value: Any) -> tuple[Paragraph, ...]:
    """Returns a script as one paragraph, in which nothing is markup. Any other value gives none."""
    text = _printable(value, TEXT_CHARS_MAX).strip() if isinstance(value, str) else ""
    return (Paragraph("code", (Phrase(text),)),) if text else ()


def plain(parsed: tuple[Paragraph, ...]) -> str:
    """Returns paragraphs as plain text, one on each line."""
    return "\n".join(f"- {paragraph.text}" if paragraph.kind == "item" else paragraph.text for paragraph in parsed)


def _printable(text: str, chars_max: int) -> str:
    ending = CUT if len(text) > chars_max else ""
    return _UNPRINTABLE.sub("\ufffd", text[:chars_max]) + ending


def _only_markup(match: re.Match[str]) -> str:
    """Escapes a sign that begins no markup, and drops a comment. Python's parser would swallow the
    text after such a sign, or raise an error."""
    return match["markup"] or {"<": "&lt;", "&": "&amp;"}.get(match["sign"], "")


class _ParagraphParser(HTMLParser):
    """Collects paragraphs."""

    CDATA_CONTENT_ELEMENTS = ()  # type: ignore[assignment,misc,unused-ignore]

    def __init__(self, read_link: LinkReader) -> None:
        super().__init__()
        self._read_link = read_link
        self.paragraphs: list[Paragraph] = []
        self._phrases: list[Phrase] = []
        self._kind, self._is_unseen, self._is_in_row = "text", False, False
        self._link: Optional[str] = None

    def handle_starttag(self, tag: str, attrs: list[tuple[str, Optional[str]]]) -> None:
        """Begins a paragraph, a link or an unseen element, or writes the sign that stands for a
        tag."""
        if tag == "br" and self._kind != "text":
            self.handle_data("\n")
        elif tag in _BLOCKS:
            self.end_paragraph()
            self._kind = {"li": "item", "pre": "code"}.get(tag, self._kind)
        elif tag in _UNSEEN:
            self._is_unseen = True
        elif tag == "a":
            self._link = self._read_link(dict(attrs).get("href"))
        elif tag in _SIGNS:
            self.handle_data(_SIGNS[tag])
        elif tag in _CELLS:
            self.handle_data(" | " if self._is_in_row else "")
            self._is_in_row = True

    def handle_endtag(self, tag: str) -> None:
        if tag in _BLOCKS and tag != "br":
            self.end_paragraph()
            self._kind = "text" if tag in ("li", "ul", "ol", "pre") else self._kind
        elif tag in _UNSEEN:
            self._is_unseen = False
        elif tag == "a":
            self._link = None

    def handle_data(self, data: str) -> None:
        if self._is_unseen:
            return
        parts = re.split(r"\n[ \t\r]*\n", data) if self._kind == "text" else [data]
        for number, part in enumerate(parts):
            if number:
                self.end_paragraph()
            self._phrases.append(Phrase(_UNPRINTABLE.sub("\ufffd", part), self._link))  # an entity can be one

    def end_paragraph(self) -> None:
        """Ends the paragraph, and makes single spaces of its white space."""
        phrases: list[Phrase] = []
        # Neighbours with the same link become one phrase.
        for address, same in groupby(self._phrases, lambda phrase: phrase.link):
            text = "".join(phrase.text for phrase in same)
            text = re.sub(r"[^\S\n]" if self._kind == "code" else r"\s+", " ", text)
            if not phrases or phrases[-1].text.endswith(" "):
                text = text.lstrip("\n" if self._kind == "code" else " ")
            if text:
                phrases.append(Phrase(text, address))
        while phrases and not phrases[-1].text.strip():
            phrases.pop()
        if phrases:
            phrases[-1] = Phrase(phrases[-1].text.rstrip(), phrases[-1].link)
            self.paragraphs.append(Paragraph(self._kind, tuple(phrases)))
        self._phrases, self._is_in_row = [], False
