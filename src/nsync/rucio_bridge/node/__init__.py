"""Does the node's work on its Rucio database. Begin with `worker`.

bridge                    `Bridge`, which the node and the operator's commands call
worker                    one step: it publishes local changes, and applies those of others
dry_run                   a trial of that step, which is rolled back
retrying, retry_schedule  the rounds that try parked batches again, and which ones they try
private_scopes            the batches that these rounds leave alone
comparer                  the job that compares collections with their inventories
"""
