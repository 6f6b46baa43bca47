"""Implements the same rules in memory, in the obvious way. Tests compare the SQL store with
them."""
