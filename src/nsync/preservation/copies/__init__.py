"""Tells who holds copies of public data.

count       counts them in Rucio's rows, and decides what is a copy
job         counts the datasets that are due
tables      stores the counts, and reads them
checks      tells `status` of too few copies
selection   turns what operators type into public datasets
report      lists them with their copies, and sums them up
staleness   tells why a count may not be true now
"""
