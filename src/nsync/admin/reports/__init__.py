"""Reads what operators ask about DIDs, logs and peers."""
