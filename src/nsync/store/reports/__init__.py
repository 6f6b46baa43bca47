"""Keeps a released import path (docs/compatibility.md)."""
