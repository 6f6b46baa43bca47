"""Counts which organisations hold a copy of each public dataset.

Every node counts, also one that mirrors and verifies nothing. Readers get the addresses of a file
in the order of these results, and peers rely on the hold states.

definition  decides which replicas count as copies
reasons     lists why a replica does not count
own_holds   publishes the hold states of this instance's RSEs
count       counts the copies in Rucio's rows
job         counts the datasets that are due
tables      stores and reads the counts
holders     sums up what each organisation has of one or several datasets
"""
