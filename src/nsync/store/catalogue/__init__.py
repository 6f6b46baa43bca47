"""Stores and reads the catalogue, and the index from keys to statements."""
