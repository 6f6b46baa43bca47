"""Measures small events in a federation of the size and shape of the CERN Open Data portal."""
