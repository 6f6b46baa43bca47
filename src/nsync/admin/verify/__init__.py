"""Checks the copies of public data at this instance."""
