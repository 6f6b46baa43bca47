"""Lets programs query the shared namespace, and add files to it, wherever Rucio's client works.

client = NsyncClient()
client.list_dids(name="data15*")                                # what your own instance knows
found = client.list_files("atlas.open", "d1", instance="all")   # what each instance says now
found.problems                                                  # which of them did not answer
client.upload("MY_DISK", "atlas.open", "d1", ["a.root"])        # all files are there, or none
"""

from nsync.client.client import Found, NsyncClient

__all__ = ["Found", "NsyncClient"]
