"""Tests the importer on real Rucio databases."""
