"""Adds the table of sums, which the node fills. Until then, no earlier result counts.

Revision ID: 0009
Revises: 0008
"""

import sqlalchemy as sa
from alembic import op

revision = "0009"
down_revision = "0008"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.create_table(
        "nsync_sum",
        sa.Column("scope", sa.Text, primary_key=True),
        sa.Column("name", sa.Text, primary_key=True),
        sa.Column("start_scope", sa.Text, primary_key=True),
        sa.Column("start_name", sa.Text, primary_key=True),
        sa.Column("due", sa.BigInteger, nullable=False),
        sa.Column("is_changed", sa.Boolean, nullable=False),
        sa.Column("saved_ms", sa.BigInteger, nullable=False),
        sa.Column("rse_ids", sa.Text, nullable=False),
        sa.Column("sums", sa.Text),
    )
    is_due = sa.text("due > 0")
    op.create_index("nsync_sum_due", "nsync_sum", ["saved_ms"], postgresql_where=is_due, sqlite_where=is_due)
    op.execute("UPDATE nsync_comparison SET due = due + 1")
    op.execute("UPDATE nsync_dataset SET due = due + 1")
    op.execute("DELETE FROM nsync_kept WHERE name IN ('basis of the counts', 'large datasets', 'readable RSEs')")
