"""Sends SQL to PostgreSQL and SQLite: engines, transactions and locks, statements about many rows,
and the cache of a writing transaction.

Some modules know nsync's keys and tables, such as `long_keys`, `named_values` and `query_cache`.
None knows the merge rules or Rucio's models. docs/developer/postgresql.md lists what depends on the
internals of PostgreSQL, psycopg or SQLAlchemy.
"""
