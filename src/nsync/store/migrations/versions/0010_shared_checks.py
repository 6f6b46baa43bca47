"""Lets several workers share a check, and notes since when each replica is bad.

Revision ID: 0010
Revises: 0009
"""

import sqlalchemy as sa
from alembic import op

revision = "0010"
down_revision = "0009"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.add_column("nsync_verified", sa.Column("by_run", sa.Text))
    op.add_column("nsync_bad_copy", sa.Column("since_ms", sa.BigInteger, nullable=False, server_default="0"))
    op.execute("UPDATE nsync_bad_copy SET since_ms = checked_ms")
