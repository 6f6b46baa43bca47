"""Adds the search index of open data.

Revision ID: 0004
Revises: 0003
"""

import sqlalchemy as sa
from alembic import op
from sqlalchemy.dialects import postgresql

revision = "0004"
down_revision = "0003"
branch_labels = None
depends_on = None

RANKS = ("title_words", "key_words", "all_words")
JSON = sa.JSON().with_variant(postgresql.JSONB(), "postgresql")
WORDS = sa.Text().with_variant(postgresql.TSVECTOR(), "postgresql")


def by_bytes(chars: int) -> sa.String:
    return sa.String(chars).with_variant(sa.String(chars, collation="C"), "postgresql")


def upgrade() -> None:
    op.create_table(
        "nsync_record",
        sa.Column("scope", by_bytes(255), nullable=False),
        sa.Column("name", by_bytes(1024), nullable=False),
        sa.Column("id", sa.BigInteger(), nullable=False),
        sa.Column("state", sa.String(16), nullable=False),
        sa.Column("title", sa.Text()),
        sa.Column("title_chars", sa.Integer(), nullable=False),
        sa.Column("doi", sa.Text()),
        sa.Column("doi_key", sa.Text()),
        sa.Column("record_id", sa.BigInteger()),
        sa.Column("metadata", JSON),
        sa.Column("document_keys", JSON),
        *(sa.Column(name, WORDS) for name in RANKS),
        sa.PrimaryKeyConstraint("scope", "name"),
    )
    op.create_index("nsync_record_order", "nsync_record", ["title_chars", "scope", "name"])
    for index, column in (("nsync_record_doi", "doi_key"), ("nsync_record_number", "record_id")):
        where = sa.text(f"{column} IS NOT NULL")
        op.create_index(index, "nsync_record", [column], postgresql_where=where, sqlite_where=where)
    for name in RANKS:
        op.create_index(f"nsync_record_{name}", "nsync_record", [name], postgresql_using="gin")
    if op.get_context().dialect.name == "sqlite":
        op.execute(f"CREATE VIRTUAL TABLE IF NOT EXISTS nsync_words USING fts5({', '.join(RANKS)}, tokenize = porter)")
    # The node fills the index from the catalogue, if there is one.
    op.execute(
        "INSERT INTO nsync_kept (name, value) SELECT 'unindexed', value FROM nsync_kept WHERE name = 'catalogue'"
    )
