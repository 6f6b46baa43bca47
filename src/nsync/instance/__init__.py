"""Reads the settings and the state of this instance, and opens it, for all capabilities."""
