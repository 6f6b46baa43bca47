"""Gives short names to merge rules that reports of conflicts cite."""

from __future__ import annotations

from nsync.core.catalogue import identity, opendata
from nsync.core.namespace import fields

IDENTITY_RULE = identity.RULE
DOI_RULE = opendata.UNIQUE_RULES[fields.DOI]
RECORD_RULE = opendata.UNIQUE_RULES[fields.RECORD]
