"""Adds, lists and removes the mirrors of this instance: for `nsync mirror`.

Each function works on the instance that rucio.cfg names. It needs no key, since a mirror is never
published.
"""

from nsync.admin.mirrors.adding import AddedMirror, MirrorRequest, add
from nsync.admin.mirrors.listing import MirrorReport, reports
from nsync.admin.mirrors.removing import RemovedMirror, remove

__all__ = ["AddedMirror", "MirrorReport", "MirrorRequest", "RemovedMirror", "add", "remove", "reports"]
