"""States the merge rules a second time, from the words of the documents, in the obvious and slow
way. Tests compare the product with it.

It takes names, values and the decoding of logs from nsync, but none of its merge: an import
contract keeps `nsync.core.catalogue` and `nsync.store` out. From `nsync.crdt` come only tuples.

    world        which statements are valid, and what each had seen (R3.1-R3.3, R4.5, R5.1-R5.6)
    catalogue    what is shown, and which conflicts are reported (R3.4-R3.6, R3.8, R5.5, R6.1-R6.7)
    redaction    which values may be removed from the logs, and what is shown then (R5.10)
    bridge       what leaves a Rucio, and what readers get (R6.5, R7.2, R7.10, R7.20, R9.4)
"""
