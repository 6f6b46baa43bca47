"""Tests the decoders that read untrusted bytes with random and hostile input: `python -m
tests.fuzz SECONDS`. tests/fuzz/test_decoders.py has a short run."""
