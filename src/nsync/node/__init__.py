"""Runs the node of one instance.

node        puts the parts together, and lists the background jobs
extensions  says what the packages above may add to a node
working     publishes and applies changesets
pace        decides when it may publish again
follow_up   renews sums, comparisons and counts after a change
comparing   compares public collections, and tells peers the result
observing   shows others how the node is doing
attempts    remembers which kinds of writes fail
outage      keeps the log short while the database fails
sidecar/    does the work of Rucio's server and daemons, where there are none
"""
