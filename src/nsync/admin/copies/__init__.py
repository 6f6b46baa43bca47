"""Tells who holds copies of public data.

selection   turns what operators type into public datasets
"""
