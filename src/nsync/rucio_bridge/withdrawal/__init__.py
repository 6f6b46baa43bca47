"""Takes own data back: out of the shared namespace (R7.10), and off the storage (R7.22).

withdrawing         lists and states withdrawals, and undoes them
own_content         what leaves the namespace with a collection
unsent              what is withdrawn before it has left this Rucio
withdrawal_parts    what remains to be published of a large withdrawal or erasure
corrections         the withdrawals of an import
own_withdrawals     the withdrawals that an instance of the home learns from the logs
deletion_plan       what a deletion takes and spares, and what is in its way
deleting            carries out that plan
stored_files        where Rucio's rows have the bytes of files
transfers           what can bring deleted bytes back

The drain retracts what is listed (`drain/sharing.py`). It reads the parts and the corrections, and
`withdrawing` starts it. So this file imports nothing.
"""
