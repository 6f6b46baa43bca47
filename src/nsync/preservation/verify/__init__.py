"""Checks this instance's own copies of public data, and has Rucio repair the bad ones.

    run ──► plan: which datasets at which RSEs are due, the longest unchecked first
        ──► scan: pages of files ──► probe_pool ──► probe ──► the storage
                └─► unless too many are bad ──► repair: is another copy right? ──► declare_bad

One thread uses the database, in short transactions. Only the storages are asked by several.
"""
