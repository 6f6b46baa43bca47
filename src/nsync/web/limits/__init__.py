"""Keeps threads of this Rucio server free for its own users, whatever other instances do."""
