"""Holds what has arrived and is not written into Rucio's rows yet, and tries it again.

reasons, extent                why a fact waits, on its way in or out, for all reports
parked                         facts that do not fit this Rucio, each with its reason
outdated                       the DIDs whose rows are known to be outdated for that reason
retry_schedule, retrying       which parked batches are tried again, and the rounds that do it
private_scopes                 the batches that these rounds leave alone
lock_holders                   the processes whose locks keep parked rows from being written
catching_up                    which logs lag
waiting_states, waiting_rules  the PUBLIC states and the rules that are postponed meanwhile

This file imports nothing, because the modules lie at different layers of the bridge.
"""
