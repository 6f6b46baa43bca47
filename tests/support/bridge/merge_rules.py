"""Names the merge rules as reports of conflicts print them."""

from __future__ import annotations

IDENTITY_RULE = "the type, size and checksums of a DID never change"
DOI_RULE = "a DOI names only one DID"
