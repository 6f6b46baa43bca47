"""Gives access to the Rucio beside which nsync runs: its process, its database and its tables.

Nothing here publishes or applies a changeset; `rucio_bridge` does that. Any package above this one
may import any of its modules.

host           the engines, rucio.cfg, naming rules, and what differs between Rucio's releases
database       begins transactions on the database that Rucio and nsync share
tables         reads and writes Rucio's rows, and decides who may see them
filters        turns Rucio's filters of DIDs into SQL
failures       tells temporary errors of the database from permanent ones
listing_cache  keeps Rucio's cached listing of open data up to date

This file imports nothing, because clients and `--help` use `host` without Rucio's server code.
"""
