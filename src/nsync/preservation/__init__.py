"""Keeps public data safe: counts their copies, mirrors them, verifies the files, and warns of
lifetimes."""
