"""Measures what users notice: requests to Rucio's server, queries, uploads and downloads."""
