"""Deals with the Rucio beside which nsync runs: its engine, schema version, naming rules,
heartbeats and metrics."""
