"""Takes own data back: out of the shared namespace (R7.10), and off the storage (R7.22).

withdrawing    lists and states withdrawals, and undoes them
own_content    what leaves the namespace with a collection
unsent         what is withdrawn before it has left this Rucio
undone_state   the open-data state in which a DID returns
redacted_rows  the rows that still have a value which is redacted in the logs
deletion_plan  what a deletion takes and spares, and what is in its way
deleting       carries out that plan
stuck_reaper   frees a reaper that fails on open data
stored_files   where Rucio's rows have the bytes of files
transfers      what can bring deleted bytes back

The drain retracts what is listed as withdrawn (`outgoing/sharing.py`).
"""
