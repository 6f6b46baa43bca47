"""Defines the search index of open data. It is derived from the catalogue, and changes with it."""

from __future__ import annotations

from sqlalchemy import DDL, JSON, BigInteger, Column, Index, Integer, String, Table, Text, event
from sqlalchemy.dialects.postgresql import JSONB, TSVECTOR

from nsync.store.schema.columns import by_bytes, metadata, partial_index

RANKS = ("title_words", "key_words", "all_words")
"""The columns in which the words of a query are looked for, the best first. Each has the words
of the one before it too."""

_JSON = JSON().with_variant(JSONB(), "postgresql")
_WORDS = Text().with_variant(TSVECTOR(), "postgresql")

record = Table(
    "nsync_record",
    metadata,
    Column("scope", by_bytes(255), primary_key=True),
    Column("name", by_bytes(1024), primary_key=True),
    Column("id", BigInteger, nullable=False),
    Column("state", String(16), nullable=False),
    Column("title", Text),
    Column("title_chars", Integer, nullable=False),
    Column("doi", Text),
    Column("doi_key", Text),
    Column("record_id", BigInteger),
    Column("metadata", _JSON),
    Column("document_keys", _JSON),
    *(Column(name, _WORDS) for name in RANKS),
    Column("facets", Text),
    Column("excerpt", Text),
    Column("published_s", BigInteger),
    Index("nsync_record_newest", "published_s", "scope", "name"),
    Index("nsync_record_id", "id"),
    Index("nsync_record_order", "title_chars", "scope", "name"),
    Index("nsync_record_doi", "doi_key", **partial_index("doi_key IS NOT NULL")),
    Index("nsync_record_number", "record_id", **partial_index("record_id IS NOT NULL")),
    *(Index(f"nsync_record_{name}", name, postgresql_using="gin") for name in RANKS),
)
"""Each DID that is PUBLIC or SUSPENDED, with shared values only. `document_keys` has the
values of its document by their paths, or the digests of long ones (store.records.rows). `facets` is
JSON, by which hits are grouped.

PostgreSQL keeps the words in the columns RANKS. SQLite keeps them in WORDS, under the `id`."""

WORDS = "nsync_words"
"""Names SQLite's full-text table. SQLite adds tables of its own, whose names begin alike."""

for _event, _sql in {
    "after_create": f"CREATE VIRTUAL TABLE IF NOT EXISTS {WORDS} USING fts5({', '.join(RANKS)}, tokenize = porter)",
    "before_drop": f"DROP TABLE IF EXISTS {WORDS}",
}.items():
    event.listen(record, _event, DDL(_sql).execute_if(dialect="sqlite"))  # type: ignore[no-untyped-call]
