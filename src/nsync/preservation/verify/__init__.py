"""Verifies this instance's own copies of public data, and has Rucio repair the bad ones.

    verification ──► suspects: the single files that are known or reported to be bad
                 ──► plan: which datasets at which RSEs are due, the longest unchecked first
                 ──► pages: which files no other worker has claimed
                 ──► scan ──► probe_pool ──► probe ──► the storage
                      └─► unless too many are bad ──► repair ──► declare_bad

A *verification* is one `nsync verify`, which several workers may share. A *check* is its work on
one dataset at one RSE. One thread uses the database, in short transactions. Only the storages are
asked by several.
"""
