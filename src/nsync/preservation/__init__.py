"""Keeps public data safe: reports their copies, mirrors them, verifies the files, and warns of
lifetimes."""
