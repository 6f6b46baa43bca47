"""Parses Rucio's filters of DIDs, and turns them into SQL over shared values."""
