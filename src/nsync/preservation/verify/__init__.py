"""Checks this instance's own copies of public data, and has Rucio repair the bad ones.

    verifying ──► plan: which datasets at which RSEs are due, the longest unchecked first
              ──► scan: pages of files ──► asking ──► probe ──► the storage
                      └─► guard: are too many bad? ──► repair: is another copy right? ──► declare

One thread uses the database, in short transactions. Only the storages are asked by several.
"""
