"""Measures nsync: `python -m benchmarks`. The docstring of each family has its method."""
