"""Offers the functions that turn a PFN into a URL."""

from nsync.records.pfn import address, scheme_of

__all__ = ["address", "scheme_of"]
