"""Lets users of other instances log in, and checks their requests and the answers (R9.1, R9.2)."""
