"""Connects one Rucio database with the catalogue of the shared namespace (R7.1-R7.7).

Each folder imports only the folders below it. `.importlinter` enforces that order.

readers       whether a reader without an account gets an answer, and what Rucio's plugin says
node          `Bridge`, the node's step, its dry run, and its rounds of retries and comparisons
upgrades      the repairs of stored data that run once after an upgrade
operations    what an operator asks for: releasing, hiding, merging, restoring and removing
diagnosis     why a fact waits, and where Rucio's rows differ from the catalogue
withdrawal    taking own data back, and deleting them from the storage
copies        which replicas count as copies, and how many each public dataset has
outgoing      deciding what leaves this Rucio, and signing it
incoming      writing what others have published into Rucio's rows
completeness  comparing each public collection with what its home holds
capture       noticing which rows have changed
status        what is special about a fact here: it is parked, a twin, outdated or postponed
storage       own and foreign RSEs
sums          the files, bytes and replicas of each collection
host          the SQLite dialect, which Rucio's processes load

Rucio's process and tables are reached through `rucio_access`. This file imports nothing, because
Rucio loads `plugin` and the SQLite dialect through it.
"""
