"""Shows operators the counts of copies, which `rucio_bridge.copies` makes.

checks      reports datasets with too few copies to `nsync status`
selection   turns what operators type into public datasets
report      lists public datasets with their copies
staleness   tells why a stored count may be out of date
stranded    warns of the data that a departure would leave without a copy
"""
