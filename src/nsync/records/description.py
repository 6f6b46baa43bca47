"""Reads what a record says about itself from its open-data document, which can be any JSON."""

from __future__ import annotations

import html
import re
from collections.abc import Mapping
from typing import Any, NamedTuple


class Description(NamedTuple):
    """Holds the texts of a record, without markup. What the record does not say is empty."""

    title: str
    subtitle: str
    keywords: tuple[str, ...]
    """Holds the keywords, and the experiments, collections and categories."""
    abstract: str
    methodology: str


def describe(document: Any, metadata: Mapping[str, Any]) -> Description:
    """Returns the description of a record. A key of its document wins over one of its metadata."""
    said = {**metadata, **(document if isinstance(document, dict) else {})}
    keywords = [said.get(key) for key in ("keywords", "experiment", "collections")]
    return Description(
        _text(said.get("title")),
        _text(said.get("title_additional")),
        tuple(filter(None, (_text(one) for some in keywords for one in (some if isinstance(some, list) else [some])))),
        _text(said.get("abstract")),
        _text(said.get("methodology")),
    )


def _text(value: Any) -> str:
    text = value.get("description") if isinstance(value, dict) else value
    return " ".join(html.unescape(re.sub("</?[a-zA-Z][^<>]*>", " ", text)).split()) if isinstance(text, str) else ""
