"""Decodes the files of a federation as editors and mail programs save them: keys, and documents to
sign."""

from __future__ import annotations

import json


def encoding_of(data: bytes) -> str:
    """Returns the name of the codec for a text that begins with ASCII: UTF-8, UTF-16 or UTF-32,
    with or without a byte order mark. The rule is that of JSON (RFC 4627, section 3)."""
    return json.detect_encoding(data)


def decoded(data: bytes) -> str:
    """Returns the text, without a byte order mark. Raises UnicodeDecodeError."""
    return data.decode(encoding_of(data))
