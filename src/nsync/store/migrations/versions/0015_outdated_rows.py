"""Adds the list of outdated DIDs, and the old values of unwritten fields. The node fills the list
when it tries its parked batches again.

Revision ID: 0015
Revises: 0014
"""

import sqlalchemy as sa
from alembic import op

revision = "0015"
down_revision = "0014"
branch_labels = None
depends_on = None


def upgrade() -> None:
    collation = "C" if op.get_context().dialect.name == "postgresql" else None
    op.create_table(
        "nsync_outdated",
        sa.Column("scope", sa.String(255, collation=collation), primary_key=True),
        sa.Column("name", sa.String(1024, collation=collation), primary_key=True),
        sa.Column("cause", sa.Text, primary_key=True),
        sqlite_with_rowid=False,
    )
    op.create_index("nsync_outdated_cause", "nsync_outdated", ["cause"])
    op.add_column("nsync_unwritten", sa.Column("old_value", sa.LargeBinary))
