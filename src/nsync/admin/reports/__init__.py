"""Reads the reports about DIDs, conflicts, problems and logs. Nothing here writes."""
