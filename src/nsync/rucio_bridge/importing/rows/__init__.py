"""Writes and removes Rucio's rows for an import.

writing.py     writes what differs
letting_go.py  removes what no item lists any more, unless something here holds it
daemons.py     tells Rucio's daemons, as its own functions do
rses.py        makes the RSEs of a source
"""
