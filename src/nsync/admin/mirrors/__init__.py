"""Adds, lists and removes the mirrors of this instance: for `nsync mirror`.

None of this needs a key, since a mirror is never published.
"""

from nsync.admin.mirrors.adding import AddedMirror, MirrorRequest, add
from nsync.admin.mirrors.listing import MirrorHost, MirrorReport, here, reports
from nsync.admin.mirrors.removing import RemovedMirror, remove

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
