"""Adds what is withheld, what is not written yet, and the comparisons here and at peers.

Revision ID: 0002
Revises: 0001
"""

import sqlalchemy as sa
from alembic import op

revision = "0002"
down_revision = "0001"
branch_labels = None
depends_on = None

SERIAL = sa.BigInteger().with_variant(sa.Integer(), "sqlite")


def by_bytes(chars: int) -> sa.String:
    return sa.String(chars).with_variant(sa.String(chars, collation="C"), "postgresql")


def upgrade() -> None:
    op.add_column("nsync_peer", sa.Column("version", sa.String(64)))
    op.add_column("nsync_peer", sa.Column("compared", sa.LargeBinary()))
    op.create_table(
        "nsync_unwritten",
        sa.Column("id", SERIAL, nullable=False),
        sa.Column("key", sa.LargeBinary(), nullable=False),
        sa.Column("whole", sa.LargeBinary()),
        sa.Column("field", sa.Text(), nullable=False),
        sa.Column("reason", sa.Text()),
        sa.PrimaryKeyConstraint("id"),
    )
    op.create_index("nsync_unwritten_key", "nsync_unwritten", ["key"])
    op.create_table(
        "nsync_withheld",
        sa.Column("id", SERIAL, nullable=False),
        sa.Column("key", sa.LargeBinary(), nullable=False),
        sa.Column("whole", sa.LargeBinary()),
        sa.Column("field", sa.Text(), nullable=False),
        sa.Column("code", sa.String(32), nullable=False),
        sa.Column("reason", sa.Text(), nullable=False),
        sa.PrimaryKeyConstraint("id"),
    )
    op.create_index("nsync_withheld_key", "nsync_withheld", ["key"])
    op.create_index("nsync_withheld_code", "nsync_withheld", ["code"])
    op.create_table(
        "nsync_expired",
        sa.Column("scope", sa.String(255), nullable=False),
        sa.Column("name", sa.String(1024), nullable=False),
        sa.Column("child_scope", sa.String(255), nullable=False),
        sa.Column("child_name", sa.String(1024), nullable=False),
        sa.PrimaryKeyConstraint("scope", "name", "child_scope", "child_name"),
    )
    op.create_table(
        "nsync_comparison",
        sa.Column("scope", by_bytes(255), nullable=False),
        sa.Column("name", by_bytes(1024), nullable=False),
        sa.Column("due", sa.BigInteger(), nullable=False),
        sa.Column("state", sa.String(16), nullable=False),
        sa.Column("cause", sa.String(32), nullable=False),
        sa.Column("text", sa.Text(), nullable=False),
        sa.Column("fix", sa.Text(), nullable=False),
        sa.Column("files", sa.BigInteger(), nullable=False),
        sa.Column("compared_ms", sa.BigInteger(), nullable=False),
        sa.PrimaryKeyConstraint("scope", "name"),
        sqlite_with_rowid=False,
    )
    op.create_index(
        "nsync_comparison_due",
        "nsync_comparison",
        ["compared_ms"],
        postgresql_where=sa.text("due > 0"),
        sqlite_where=sa.text("due > 0"),
    )
    # An audit publishes what 0.2.0 left out, and fills the new tables. Without the value 'audited',
    # one is requested already, or this database is not beside a Rucio.
    op.execute(
        "INSERT INTO nsync_audit (reason) SELECT 'the tables were upgraded' FROM nsync_kept WHERE name = 'audited'"
    )
    op.execute("DELETE FROM nsync_kept WHERE name = 'audited'")
