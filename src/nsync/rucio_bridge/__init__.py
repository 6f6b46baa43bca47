"""Connects one Rucio database with the catalogue of the shared namespace (R7.1-R7.7).

`capture` notices what users of this Rucio do, and `drain` turns it into statements. `materialise`
writes what others published into Rucio's rows. Each step is one transaction. The rest of nsync
reaches Rucio only through this package.
"""
