"""Follows `usable_changes` as a program does."""

from __future__ import annotations


class UsableIndex:
    """Keeps the usable DIDs. Each round begins with nothing but the stored cursor."""

    def __init__(self, namespace, did_type="all", with_content=True):
        self.namespace, self._did_type, self._with_content = namespace, did_type, with_content
        self.cursor, self.dids, self.offered = None, set(), []

    def follow(self):
        """Reads all changes, and returns the names of the usable DIDs."""
        self.offered = []
        for change in self.namespace.usable_changes(self.cursor, with_content=self._with_content):
            if change.read_all:
                self.dids.clear()
            for did, entry in change.dids(self._did_type):
                self.offered.append(did)
                if entry is None:
                    self.dids.discard(did)
                else:
                    self.dids.add(did)
            self.cursor = change.cursor
        return {did.name for did in self.dids}
