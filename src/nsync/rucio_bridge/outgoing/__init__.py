"""Decides what leaves this Rucio, and signs it. Begin with `publisher`, `drain` and `sharing`.

A *drain* takes the names that `capture` has put into the outbox. For each, it asks whether the row
is shared (`sharing`), compares the row with the catalogue (`differences`), and decides what this
instance may state about it (`statements`). Many files at once travel as sheets (`new_files`) or as
`runs`. The `publisher` signs the result as one changeset. `options` puts the operator's
choice of scopes, RSEs and private fields into effect.
"""
