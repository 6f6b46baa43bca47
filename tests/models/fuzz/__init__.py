"""Tests the decoders that read untrusted bytes with random and hostile input: `python -m
tests.models.fuzz SECONDS`. tests/models/fuzz/test_decoders.py has a short run."""
