"""Gives fsspec the protocol `nsync://`, read-only (docs/user/streaming.md).

spec        is the class that fsspec loads
lookup      finds the files that a path or a pattern names, and remembers them
ranges      reads a file from its replicas, one after the other
"""

from nsync.client.filesystem.spec import NsyncFileSystem

__all__ = ["NsyncFileSystem"]
