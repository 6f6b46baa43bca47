"""Writes what others have published into Rucio's rows. Begin with `applier` and `materialise`.

The `applier` chooses the changesets whose turn has come, and updates the catalogue. To
*materialise* is to write the changed entries into Rucio's rows, in the same transaction: lock the
rows (`row_locks`), check that the entries fit this Rucio (`checks`), and write them (`attempt`).
What does not fit is parked (`parking`), alone or with its changeset (`findings`).
"""
