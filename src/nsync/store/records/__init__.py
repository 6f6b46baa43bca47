"""Maintains the search index of open data, and searches it with the database's full-text search."""
