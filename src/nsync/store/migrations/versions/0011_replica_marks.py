"""Adds the marks of own replicas that are not held. The node sums and counts everything again.

Revision ID: 0011
Revises: 0010
"""

import sqlalchemy as sa
from alembic import op

revision = "0011"
down_revision = "0010"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.create_table(
        "nsync_replica_mark",
        sa.Column("run", sa.String(16), primary_key=True),
        sa.Column("scope", sa.Text, primary_key=True),
        sa.Column("name", sa.Text, primary_key=True),
        sa.Column("rse_id", sa.String(32), primary_key=True),
        sa.Column("rule_id", sa.String(32), primary_key=True),
        sa.Column("word", sa.String(16)),
    )
    op.create_index("nsync_replica_mark_file", "nsync_replica_mark", ["scope", "name"])
    op.execute("INSERT INTO nsync_replica_mark SELECT '', scope, name, rse_id, '', 'unconfirmed' FROM nsync_returned")

    op.add_column("nsync_dataset", sa.Column("spoilt", sa.BigInteger, nullable=False, server_default="0"))
    is_spoilt = sa.text("spoilt > 0")
    op.create_index(
        "nsync_dataset_spoilt", "nsync_dataset", ["spoilt"], postgresql_where=is_spoilt, sqlite_where=is_spoilt
    )
    op.execute("UPDATE nsync_sum SET due = due + 1, is_changed = TRUE, sums = NULL")
    op.execute("UPDATE nsync_dataset SET due = due + 1")
