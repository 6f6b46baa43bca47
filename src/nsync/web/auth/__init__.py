"""Tells who sends a request, and what a user of another instance may see and do (R9.1, R9.2)."""
