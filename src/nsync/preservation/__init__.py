"""Keeps public data safe: counts their copies, mirrors them, and verifies the files."""
