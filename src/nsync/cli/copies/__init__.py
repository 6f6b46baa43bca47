"""Defines the commands that keep, count and check copies of public data."""
