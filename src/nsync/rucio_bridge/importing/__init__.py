"""Writes data from elsewhere into this Rucio, each dataset in one transaction."""
