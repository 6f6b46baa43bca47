"""Makes a sidecar: a small Rucio database with an ordinary node, for data that are elsewhere
(docs/operator/sidecar.md).

making         checks its database, and writes rucio.cfg, before Rucio is imported
tables         makes Rucio's tables
"""

from __future__ import annotations

from nsync.federation.sidecar.making import make

__all__ = ["make"]
