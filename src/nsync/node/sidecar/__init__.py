"""Does on a sidecar what Rucio's server and daemons do elsewhere, in the process of the node.

readers_option   reads where readers are answered
readers          answers them
queues           empties Rucio's queues
duties           runs both for as long as the node runs
"""
