"""Connects one Rucio database with the catalogue of the shared namespace (R7.1-R7.7).

`capture` notices what users of this Rucio do, and `drain` turns it into statements. `materialise`
writes what others published into Rucio's rows. Each step is one transaction. Rucio's process
and tables are reached through `rucio_access`.

The rest of nsync imports only these entry points, and a contract in pyproject.toml refuses any
other. A package among them offers the names in the `__all__` of its `__init__.py`.

bridge, dry_run         `Bridge`: the node's step and the operator's commands; a trial of that step
preview                 the lists of what that trial would publish
operations              removal of foreign data, and exceptions to the publish limit
withdrawal              withdrawing and deleting own data; each of its modules may be imported
capture                 watching the outbox, and counting what leaves this Rucio; also its modules
                        `triggers`, `audit` and `shared_rses`
grants.mirror_grants    the grants that `[nsync] mirrors` makes
waiting                 what is parked or postponed; each of its modules may be imported
twins                   the private rows that only have the name of another instance's DID
keeping                 copies that are kept for local rules
drift                   differences between Rucio's rows and the catalogue
completeness, comparer  whether collections are complete; the node's job that compares them
sums                    the files, bytes and replicas of each collection
gate                    whether a reader without an account gets an answer
stale                   marks sums, comparisons and counts for renewal
storage                 own and foreign RSEs; each of its modules may be imported
own_rows                the writers with which an import adds this instance's own data

This file imports nothing, because Rucio loads `plugin` and the SQLite dialect through it.
"""
