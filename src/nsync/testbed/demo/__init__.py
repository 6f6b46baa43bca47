"""Runs the demonstration of `nsync demo`. `story` has its steps in their order."""
