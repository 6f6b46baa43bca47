"""Decides what leaves this Rucio, and turns it into statements."""
