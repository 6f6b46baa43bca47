"""Checks this instance's own copies of public data, and has Rucio repair the bad ones.

    run ──► plan: which datasets at which RSEs are due, the longest unchecked first
        ──► pages: which files no other of the workers has
        ──► scan ──► probe_pool ──► probe ──► the storage, which its references judge
             └─► unless too many are bad ──► repair: is another copy right? ──► declare_bad

One thread uses the database, in short transactions. Only the storages are asked by several.
"""
