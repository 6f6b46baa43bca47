"""Guards each command that ends the protection of bytes (R7.18).

guard         the steps: look, sign that the files are not held, exchange, and look again
runs          marks the locks that a command would end; the node removes marks that are over
remaining     finds out who else has a right copy of each file
outside       asks storages, and waits for the node and its peers
commands      `nsync mirror remove` and `nsync did release`
"""
