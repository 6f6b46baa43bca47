"""Compares each public collection in this Rucio with what its home holds (R7.9)."""
