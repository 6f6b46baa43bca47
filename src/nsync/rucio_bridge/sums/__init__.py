"""Sums up what each shared dataset, container and archive holds in this Rucio (ADR 37).

These are the *parents*. Their content is cut into ranges of names, and `nsync_sum` has a row for
each range. A change marks one row (`stale`), and the node reads that range again. Completeness,
copies, dataset replicas, the answers to readers and `nsync doctor` add these rows up.

values    what is known of a range
content   reads Rucio's rows; no other code reads all files of a collection for these users
table     marks, loads and saves the rows
summing   answers with stored sums, and reads the ranges that have none
"""
