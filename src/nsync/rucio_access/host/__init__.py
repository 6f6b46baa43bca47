"""Deals with the Rucio beside which nsync runs: its process, rucio.cfg, engine, release, schema
version, naming rules and metrics, for which storage it vouches, and whether it is a sidecar."""
