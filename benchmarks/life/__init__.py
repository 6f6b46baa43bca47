"""Measures the whole life of data, beside the bare rows and PostgreSQL's logical replication."""
