"""Lets users of other instances log in, and decides what they may request and see (R9.1, R9.2)."""
