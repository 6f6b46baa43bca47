"""Deals with the Rucio beside which nsync runs: its process, rucio.cfg, engine, release, schema
version, naming rules and metrics, and whether it is a sidecar."""
