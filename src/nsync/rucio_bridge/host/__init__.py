"""Contains the SQLite dialect, which Rucio's processes load through an installed entry point."""
