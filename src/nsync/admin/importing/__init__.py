"""Imports data that are elsewhere: another Rucio, or files of records."""
