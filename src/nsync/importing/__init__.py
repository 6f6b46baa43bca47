"""Imports data from elsewhere. `records` and `remote` each read one kind of source, and `writer`
writes what they have read into Rucio."""
