"""Tests that what was released keeps working (docs/compatibility.md)."""
