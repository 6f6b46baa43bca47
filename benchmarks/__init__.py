"""Measures nsync: `python -m benchmarks`. docs/developer/benchmarks.md has the method."""
