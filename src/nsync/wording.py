"""Writes ages and sizes for people, in the same way everywhere."""

from __future__ import annotations


def age(seconds: int) -> str:
    """Returns a time in the greatest unit of which it has two."""
    for unit, length_s in (("days", 86_400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length_s:
            return f"{seconds // length_s} {unit}"
    return f"{max(0, seconds)} s"


def size(count: int) -> str:
    """Returns a number of bytes in the greatest binary unit of which it has one."""
    value, units = float(count), ["B", "KiB", "MiB", "GiB", "TiB"]
    while value >= 1024 and len(units) > 1:
        value, units = value / 1024, units[1:]
    return f"{value:.0f} {units[0]}" if units[0] == "B" else f"{value:.1f} {units[0]}"
