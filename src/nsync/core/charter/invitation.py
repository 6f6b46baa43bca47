"""Writes and reads the line by which a member invites an organisation.

    https://nsync.ska.example.org/#BASE64

It has the address of a member's node, and 32 bytes or more: the hash of the charter in effect, a
secret, and the pins of the node. So anyone who has the line reaches the right node, recognises the
right federation, and may ask to join. The members decide about that request.

The line must travel privately, or the members must compare the root key before they approve. Nodes
forward a request only after the inviting member has signed it, since strangers could otherwise fill
every database. Exchanging files by mail would need many manual steps.
"""

from __future__ import annotations

import base64
import math
import re
import unicodedata
from typing import NamedTuple
from urllib.parse import urlsplit

from more_itertools import sliced

from nsync.core.charter.charter import ID_BYTES
from nsync.core.charter.documents import PIN_BYTES, PINS_MAX
from nsync.errors import ConfigError

SECRET_BYTES = 16

_CODE_CHARS = [math.ceil((ID_BYTES + SECRET_BYTES + pins * PIN_BYTES) * 4 / 3) for pins in range(PINS_MAX + 1)]
"""The length of a code, for each number of pins."""
_LINE = re.compile(r"(?P<scheme>https?)(?P<url>://(?:(?!://)[^#<>])+?)/?(?:#|%23)(?P<code>[\w-]*)", re.ASCII | re.I)
_MARKS = re.compile(r"(?<!\S)[>|]+|[=\\](?=\r?\n)")
"""Matches the marks of a quoted line, and what mailers and shells put before a line break."""
_AFTER = re.compile(r"\n\s*\n|\s--(?:url|scope)\b")
"""Matches the end of a code without punctuation: an empty line, or the rest of the command."""
_ADVICE = "If a mail has wrapped it, copy all of its lines, and put them within one pair of quotation marks"


class Invitation(NamedTuple):
    """Holds what a newcomer must know."""

    url: str
    """The address of a member's node."""
    charter: bytes
    """The hash of the charter that was in effect."""
    secret: bytes
    """Random bytes, of which the member keeps a hash."""
    pins: tuple[bytes, ...]
    """The TLS pins of the node; none if authorities vouch for it."""

    @classmethod
    def read(cls, mailed: str) -> Invitation:
        """Reads the line that `str` makes, also as it appears in a mail: wrapped, quoted, in
        brackets, or within a sentence or the whole command. Raises ConfigError."""
        line = _LINE.search(_unwrapped(mailed))
        if line is None or not _has_host(line["url"]):
            raise ConfigError(
                f"{mailed!r} is not a complete invitation; it is https://HOST/#CODE, as 'nsync invite' of a member"
                f" prints it. {_ADVICE}"
            )
        url, code = f"{line['scheme'].lower()}{line['url']}", line["code"]
        if len(code) not in _CODE_CHARS:
            raise ConfigError(
                f"{mailed!r} is not a complete invitation: its code after '#' has {len(code)} characters, and should"
                f" have {_CODE_CHARS[0]}, {_CODE_CHARS[1]} or {_CODE_CHARS[2]}, or more for more certificates."
                f" {_ADVICE}"
            )
        data = base64.urlsafe_b64decode(code + "=" * (-len(code) % 4))
        pins = data[ID_BYTES + SECRET_BYTES :]
        return cls(
            url,
            data[:ID_BYTES],
            data[ID_BYTES : ID_BYTES + SECRET_BYTES],
            tuple(sliced(pins, PIN_BYTES)),
        )

    def __str__(self) -> str:
        code = base64.urlsafe_b64encode(self.charter + self.secret + b"".join(self.pins)).decode("ascii")
        return f"{self.url}/#{code.rstrip('=')}"


def _unwrapped(mailed: str) -> str:
    """Returns the text without the marks of a mail, white space and invisible characters."""
    before, mark, code = _MARKS.sub("", mailed).rpartition("#")
    text = before + mark + _AFTER.split(code)[0]
    return "".join(
        character for character in text if not character.isspace() and unicodedata.category(character) != "Cf"
    )


def _has_host(url: str) -> bool:
    try:
        parts = urlsplit(f"https{url}")
        return bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False
