"""Adds the copies that are kept for local rules, and the DIDs that their home has withdrawn.

Revision ID: 0003
Revises: 0002
"""

import sqlalchemy as sa
from alembic import op

revision = "0003"
down_revision = "0002"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.create_table(
        "nsync_keeping",
        sa.Column("container", sa.String(255), nullable=False),
        sa.Column("scope", sa.String(255), nullable=False),
        sa.Column("name", sa.String(1024), nullable=False),
        sa.PrimaryKeyConstraint("container"),
    )
    op.create_table(
        "nsync_kept_file",
        sa.Column("scope", sa.String(255), nullable=False),
        sa.Column("name", sa.String(1024), nullable=False),
        sa.Column("from_scope", sa.String(255), nullable=False),
        sa.Column("from_name", sa.String(1024), nullable=False),
        sa.Column("changeset", sa.String(128), nullable=False),
        sa.Column("since_ms", sa.BigInteger(), nullable=False),
        sa.PrimaryKeyConstraint("scope", "name"),
    )
    op.create_table(
        "nsync_withdrawn",
        sa.Column("scope", sa.String(255), nullable=False),
        sa.Column("name", sa.String(1024), nullable=False),
        sa.Column("since_ms", sa.BigInteger(), nullable=False),
        sa.PrimaryKeyConstraint("scope", "name"),
    )
