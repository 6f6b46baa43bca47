"""Counts which organisations hold a copy of each public dataset.

definition  decides which replicas count as copies
reasons     lists why a replica does not count
own_holds   publishes the hold states of this instance's RSEs
count       counts the copies in Rucio's rows
job         counts the datasets that are due
tables      stores and reads the counts
holders     sums up what each organisation has of one or several datasets
checks      reports datasets with too few copies to `nsync status`
selection   turns what operators type into public datasets
report      lists public datasets with their copies
staleness   tells why a stored count may be out of date
stranded    warns of the data that a departure would leave without a copy
"""
