"""Reads Rucio's rows as catalogue entries, helps to write them, and decides who may see them."""

from nsync.rucio_access.host import release

release.require_supported()  # the modules here name tables that an older Rucio lacks
