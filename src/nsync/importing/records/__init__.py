"""Registers records in the JSON form of the CERN Open Data portal, whose files lie on storage."""
