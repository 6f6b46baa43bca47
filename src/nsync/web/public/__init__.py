"""Shows open data to readers who have no account, and records to those who have one (R9.4)."""
