"""Finds what is wrong with an instance. Each check stands once, as a row of `table.CHECKS`.

    installation.py     the checks of the database, the configuration and the address
    release.py          the checks of Rucio's release and its metadata plugins
    completeness.py     the checks of whether public data are whole
    federation.py       the checks of the node, its peers, its clock, its keys and the charter
    data.py             the checks of the logs and of Rucio's rows
    storage.py          the checks of shared and foreign RSEs
    waiting.py          the checks of parked facts, leftover rows and kept copies
    outages.py          the checks of whether the own server and storage are up
    anonymous_read.py   requests as a reader sends them, for `installation`, `storage` and `outages`
    table.py            the table: code, cost, description and fix of each check
    outputs.py          what `status`, `doctor`, /health/ready and the metrics show of the table

A capability has its own checks in its `checks.py`. `instance.checks` has the types.

To add a check, write a function that takes a `Subject` and yields a `Fault` for each thing that is
wrong. Give it a row in the table, and run `python -m tools.reference` to update the manual.
"""
