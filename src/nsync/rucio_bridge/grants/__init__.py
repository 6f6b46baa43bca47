"""Follows and keeps grants while the node runs (R5.2).

- `mirror_grants` decides which grants `[nsync] mirrors` makes and revokes.
- `public_scopes` finds the scopes that they are for.
- `upkeep` is the node's step, which also acts on the grants that others have made.
"""
