"""Holds what a node does beside exchanging, publishing and applying."""
