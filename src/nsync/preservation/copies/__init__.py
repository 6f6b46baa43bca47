"""Tells who holds copies of public data.

selection   turns what operators type into public datasets
copy_list   lists them with their copies, and sums them up
doubts      tells why a count may not be true now
"""
