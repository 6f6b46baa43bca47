"""Gives the authors of a charter short numbers. Two peers use them in place of the ids if both have
the same charter.

The number of an author is its index in the sorted list of all authors, those with revoked keys
included. The digest of the list tells whether two peers have the same one.
"""

from __future__ import annotations

import hashlib
from typing import Union

from nsync.core.charter.charter import ID_BYTES, Charter


class Roster:
    """Numbers the authors of a charter."""

    def __init__(self, charter: Charter) -> None:
        self.authors = tuple(sorted(key.author for instance in charter.instances for key in instance.keys))
        self.digest = hashlib.blake2b(b"".join(self.authors), digest_size=ID_BYTES, person=b"nsync roster").digest()
        self._numbers: dict[bytes, int] = {author: number for number, author in enumerate(self.authors)}

    def shorten(self, author: bytes) -> Union[int, bytes]:
        """Returns the number of `author`, or its id if the charter does not have it."""
        return self._numbers.get(author, author)
