"""Reads Rucio's tables as catalogue entries."""

from nsync.rucio_access.host import release

release.require_supported()  # the modules here name tables that an older Rucio lacks
