"""Tells who holds copies of public data.

definition  decides what is a copy
reasons     names why a replica is none
own_holds   tells the others which datasets the own RSEs hold
count       counts the copies in Rucio's rows
job         counts the datasets that are due
tables      stores the counts, and reads them
checks      tells `status` of too few copies
selection   turns what operators type into public datasets
report      lists them with their copies, and sums them up
staleness   tells why a count may not be true now
stranded    warns of the data that a departure leaves without a copy
"""
