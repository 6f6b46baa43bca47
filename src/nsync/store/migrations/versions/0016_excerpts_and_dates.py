"""Adds the excerpts and dates of records. The node fills the search index again.

Revision ID: 0016
Revises: 0015
"""

import sqlalchemy as sa
from alembic import op

revision = "0016"
down_revision = "0015"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.add_column("nsync_record", sa.Column("excerpt", sa.Text))
    op.add_column("nsync_record", sa.Column("published_s", sa.BigInteger))
    op.create_index("nsync_record_newest", "nsync_record", ["published_s", "scope", "name"])
    # The rows stay until then, since they also say which DIDs are PUBLIC.
    op.execute(
        "INSERT INTO nsync_kept (name, value) SELECT 'unindexed', value FROM nsync_kept WHERE name = 'catalogue'"
        " ON CONFLICT DO NOTHING"
    )
