"""Reads open-data records as people see them: DOIs, titles, words to search for, and citations.

It does no I/O, and serves the store, the server and the client alike.
"""
