"""Counts which organisations hold each public dataset (R7.13)."""
