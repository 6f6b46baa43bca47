"""Stores the logs and the catalogue of one instance in SQL, beside Rucio's tables or alone. It
follows the same rules as `tests.models.reference`."""
