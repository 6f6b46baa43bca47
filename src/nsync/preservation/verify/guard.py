"""Decides when the bad files of an RSE may be declared, and when they are too many.

A disk that is not mounted answers 404 for every file. So bad files wait until enough files around
them are checked. The share is taken over a window and not over the run: a million right files must
not hide that all files since ten minutes are missing.
"""

from __future__ import annotations

from typing import NamedTuple

from nsync.core.namespace.keys import Did

WINDOW_FILES = 200
"""Says over how many files in a row the share is taken."""
WINDOW_FILES_MAX = 2000
"""Says when a window ends although its last file is bad."""
SAMPLE_FILES_MIN = 20
"""Says as how many files a smaller sample counts. One bad file of two says nothing of the RSE."""


class BadWindow(NamedTuple):
    """Holds the files that were checked at an RSE since the last decision."""

    checked: int = 0
    bad: tuple[Did, ...] = ()
    ends_right: bool = False
    """Tells whether the last file was right, so that the storage was there after the bad ones."""

    def after(self, did: Did, is_right: bool) -> BadWindow:
        """Returns the window with one more file. A bad one counts once, however often it comes."""
        if did in self.bad:
            return self
        return BadWindow(self.checked + 1, self.bad if is_right else (*self.bad, did), is_right)

    def is_too_bad(self, share: float, is_last: bool) -> bool:
        """Tells whether more than `share` is bad, whatever the rest of the window brings.
        `is_last`: no more files come."""
        return len(self.bad) > share * max(self.checked, SAMPLE_FILES_MIN if is_last else WINDOW_FILES)

    @property
    def is_full(self) -> bool:
        """Tells whether enough is known to decide."""
        return self.checked >= (WINDOW_FILES if self.ends_right else WINDOW_FILES_MAX)
