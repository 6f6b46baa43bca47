"""Writes the shared namespace into any Rucio, through Rucio's own core: `rucio-nsync-follow`.

It reads the site's sidecar with nsync's public library, and adds no table, trigger or plugin to the
site's Rucio. It is also the model of a daemon that imports nsync. Read it in this order:

    daemon.py    the loop, with Rucio's heartbeats and metrics
    rounds.py    what one round does, and in which order
    early_suspensions.py  suspends what is taken back, ahead of all else
    own_content.py  suspends what would list the site's private DIDs
    withdrawals.py  finds what keeps withdrawn data here
    choice.py    which scopes the site receives
    changes.py   which DIDs have changed
    state.py     the cursor and the misfits, in Rucio's table `configs`
    site.py      the transaction of a round, and which rows are the follower's
    scopes.py, rses.py, dids.py, links.py, replicas.py, opendata.py
                 each compares one kind of row with the namespace, and writes the differences
    collections.py  closes collections and makes them PUBLIC, once they are whole
    content.py   checks whether a collection is whole
    tokens.py    finds the RSEs at which Rucio would make storage tokens for foreign paths
    upgrade.py   repairs what an earlier follower has stored, once

Three rules hold everywhere:

1. It writes the present state. The feed of changes only says which DIDs to compare.
2. It changes only what it has made: rows of its own accounts, and RSEs with `nsync_origin`.
3. It deletes no DID, since Oracle bans a deleted name for ever.

Rucio's models are used where its core has no safe function, and a comment there gives the reason.
"""
