"""Imports another Rucio through its stock REST API (docs/operator/importing_rucio.md).

    choice.py      what the operator selects, and the names that scopes get here
    login.py       the credentials, from options or from a client's rucio.cfg
    connection.py  tokens, limits and retries; it knows only requests that read
    calls.py       each call of Rucio, with the proof that its answer is whole
    storage.py     the RSEs, and the path of a replica in its address
    plan.py        which DIDs are selected now, and which are gone
    reading.py     reads them whole, several at a time, into temporary files
    removals.py    counts what a change would take away, and tells lost files from detached ones
    suspensions.py follows suspensions, also during a round
    corrections.py lets values follow the source while content waits
    taken_back.py  suspends open data that hold what the source has taken back
    restores.py    notices that the source was restored from a backup
    writing.py     writes, leaves or postpones each DID that was read
    round_state.py holds how far a round has come
    rounds.py      does the steps of one round, in their order
    advice.py      words the warnings about what a round leaves as it is
    report.py      collects what a round has done
    remotes.py     runs the rounds; lists, approves and forgets sources
    tables.py      stores the sources, and when each DID was read
    checks.py      tells `status` of sources that fail, wait or are stale

Rucio sends the status 200 before it has read its rows. So a stream that ends early looks like a
short list, and the absence of a line never says that something is gone.
"""
