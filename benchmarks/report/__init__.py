"""Keeps the results of a run, and makes the figures of the documentation from them."""
