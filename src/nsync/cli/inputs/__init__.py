"""Checks what operators type: `forms` its form, and `names` whether what it names exists."""
