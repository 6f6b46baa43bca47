"""Decides which line of charters a node follows (R5.1, ADR 33).

A *line* is a valid version of the charter with all versions before it. Whoever was a majority once
can begin another line there, for ever: the founder alone after version 1. So a node remembers the
version that it has reached, its *anchor*, and judges other lines by the root keys in that version.

    a line that                 is followed
    continues the anchor        always
    leaves the anchor out       if more than half of the anchor's members have signed it, at the
                                anchor's number or later, and it keeps this organisation

Among these the longest wins, then that with the smaller hash. Its end is the next anchor.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from nsync.core.charter.documents import CharterBody, Document
from nsync.core.charter.quorum import has_signed, roots_of
from nsync.errors import ConfigError


class Anchor(NamedTuple):
    """Holds what an instance remembers about its line. It is never sent to a peer."""

    version: bytes
    """The hash of the newest version of the line."""
    organisation: str = ""
    """The organisation of the instance; empty until the database knows it."""
    chosen_ms: int = 0
    """When an invitation last decided between lines. Of two anchors, the later decision counts."""
    declined: frozenset[bytes] = frozenset()
    """The ends of the lines against which it decided. They are not reported again."""

    def text(self) -> str:
        """Returns the anchor as JSON."""
        hashes = {"version": self.version.hex(), "declined": sorted(end.hex() for end in self.declined)}
        return json.dumps({**self._asdict(), **hashes}) + "\n"

    @classmethod
    def read(cls, text: str) -> Anchor:
        """Reads what `text` returns. Raises ConfigError."""
        try:
            value = json.loads(text)
            declined = frozenset(map(bytes.fromhex, value["declined"]))
            return cls(bytes.fromhex(value["version"]), str(value["organisation"]), int(value["chosen_ms"]), declined)
        except (KeyError, TypeError, ValueError, OverflowError, RecursionError) as error:
            raise ConfigError(f"it names no accepted charter ({type(error).__name__}: {error})") from error


class CharterLines(NamedTuple):
    """Holds the valid versions of a charter, and their documents, by hash."""

    versions: Mapping[bytes, CharterBody]
    documents: Mapping[bytes, Document]

    def line_to(self, end: bytes) -> list[bytes]:
        """Returns the versions up to `end`, oldest first."""
        line = [end]
        while (previous := self.versions[line[-1]].previous) is not None:
            line.append(previous)
        return line[::-1]

    def ends(self) -> list[bytes]:
        """Returns the last version of each line, the winning one first."""
        return sorted(self.versions.keys() - {body.previous for body in self.versions.values()}, key=self._rank)

    def ahead_of(self, version: bytes) -> list[bytes]:
        """Returns the `ends` that would win against `version`."""
        return [end for end in self.ends() if self._rank(end) < self._rank(version)]

    def _rank(self, version: bytes) -> tuple[int, bytes]:
        return -self.versions[version].version, version

    def advanced(self, anchor: Anchor) -> Anchor:
        """Moves an anchor as far as it may go."""
        while end := next((end for end in self.ahead_of(anchor.version) if self.may_follow(anchor, end)), None):
            anchor = anchor._replace(version=end)
        return anchor

    def may_follow(self, anchor: Anchor, end: bytes) -> bool:
        """Tells whether the table above allows the line to `end`."""
        line = self.line_to(end)
        return anchor.version in line or (self._has_majority(anchor, line) and self.keeps_member(anchor, line))

    def _has_majority(self, anchor: Anchor, line: Sequence[bytes]) -> bool:
        """Tells whether more than half of the anchor's members have signed a version of `line` that
        has the anchor's number, or a later one."""
        anchored = self.versions[anchor.version]
        deciding_versions = line[anchored.version - 1 :]
        if deciding_versions and self._retired_roots(anchor) & roots_of(self.versions[deciding_versions[0]].present):
            # Otherwise an expelled member could come back by completing an old proposal.
            deciding_versions = deciding_versions[1:]

        votes = 0
        for member in anchored.present:
            if any(has_signed(self.documents[version], member) for version in deciding_versions):
                votes += 1
        return 2 * votes > len(anchored.present)

    def _retired_roots(self, anchor: Anchor) -> frozenset[bytes]:
        """Returns the root keys that had a vote before the anchor, and have none in it."""
        roots: frozenset[bytes] = frozenset()
        for version in self.line_to(anchor.version):
            roots |= roots_of(self.versions[version].present)
        return roots - roots_of(self.versions[anchor.version].present)

    def keeps_member(self, anchor: Anchor, line: Sequence[bytes]) -> bool:
        """Tells whether `line` has the version that admitted the anchor's organisation, or one that
        lists it and that it has signed. The anchor names its root keys: a line can list any."""
        member = self.versions[anchor.version].organisation(anchor.organisation)
        if member is None:
            return True
        admission = next(
            digest for digest in self.line_to(anchor.version) if self.versions[digest].organisation(member.name)
        )
        listing = [digest for digest in line if self.versions[digest].organisation(member.name)]
        return admission in listing or any(has_signed(self.documents[digest], member) for digest in listing)

    def restored(self, stored: Anchor, saved: Anchor) -> Anchor:
        """Chooses between the anchor in a database, which may come from a backup, and the one that
        was saved beside the key, which may be out of date."""
        if saved.chosen_ms < stored.chosen_ms:  # the database has the later decision of an operator
            return stored
        if saved.version in self.line_to(stored.version):  # it is further along the same line
            return saved._replace(version=stored.version)
        # The database also wins if a node could have moved there from the saved anchor by itself.
        may_have_moved = saved.chosen_ms == stored.chosen_ms and self.may_follow(saved, stored.version)
        if may_have_moved and self._rank(stored.version) < self._rank(saved.version):
            return stored
        return saved

    def invited(self, anchor: Anchor, version: bytes, now_ms: int) -> Anchor:
        """Returns the anchor after its operator has accepted an invitation that names `version`.

        An old invitation of the same line takes no anchor back, and decides nothing about the lines
        that have parted since.
        """
        is_same_line = version in self.line_to(anchor.version)
        start = anchor if is_same_line else anchor._replace(version=version, declined=frozenset())
        moved = self.advanced(start)
        declined = {end for end in self.ends() if end != moved.version and version not in self.line_to(end)}
        if is_same_line and declined <= anchor.declined:  # the invitation decides nothing new
            return moved
        # The later decision wins in `restored`, so it must be later even if the clock was set back.
        return moved._replace(chosen_ms=max(now_ms, anchor.chosen_ms + 1), declined=moved.declined | declined)
