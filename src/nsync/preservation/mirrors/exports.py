"""Adds, lists and removes the mirrors of this instance: for `nsync mirror`.

None of this needs a key, since a mirror is never published.
"""

from nsync.preservation.mirrors.listing import MirrorHost, MirrorReport, here, reports
from nsync.preservation.mirrors.manage import AddedMirror, MirrorRequest, add
from nsync.preservation.mirrors.removing import RemovedMirror, remove

__all__ = [
    "AddedMirror",
    "MirrorHost",
    "MirrorReport",
    "MirrorRequest",
    "RemovedMirror",
    "add",
    "here",
    "remove",
    "reports",
]
