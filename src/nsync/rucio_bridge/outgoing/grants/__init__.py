"""Follows and keeps grants while the node runs (R5.2).

- `mirror_grants` decides which grants `[nsync] mirrors` makes and revokes.
- `upkeep` is the node's step, which also acts on the grants that others have made.
"""
