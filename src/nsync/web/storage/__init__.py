"""Decides what users of other instances learn about the storage of this one."""
