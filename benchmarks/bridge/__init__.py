"""Measures the way of rows from one Rucio database to another, without a network."""
