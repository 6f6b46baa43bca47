"""Shares storage: what is said of a lent RSE, and how a foreign one is set up."""
