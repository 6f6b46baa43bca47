"""Sums up stored results for people. `status` keeps an import path of release 0.2.0."""
