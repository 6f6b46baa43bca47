"""Checks what keeps public data safe: their copies, the mirrors, and the checks of files."""
