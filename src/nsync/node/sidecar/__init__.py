"""Does on a sidecar what Rucio's server and daemons do elsewhere, in the process of the node.

readers   answers readers
queues    empties Rucio's queues
"""
