"""Keeps what `nsync verify` reads and writes in the database. Nothing here asks a storage.

`local_copies` reads the replicas, `progress` stores how far each dataset is checked, and
`bad_copies` what was found bad. `declaring` has the only change of Rucio's rows, and `signing`
tells the others.
"""
