"""Guards each command that releases copies, so that the reaper may delete them (R7.18).

guard         the steps: look for other copies, announce the release, exchange, and look again
marks         marks the locks that a release would end; the node removes marks that are over
remaining     finds out who else has an intact copy of each file
outside       asks storages, and waits for the node and its peers
commands      `nsync mirror remove` and `nsync did release`
"""
