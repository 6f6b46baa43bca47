"""Adds the facets of records. The node fills the search index again, with other words too.

Revision ID: 0012
Revises: 0011
"""

import sqlalchemy as sa
from alembic import op

revision = "0012"
down_revision = "0011"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.add_column("nsync_record", sa.Column("facets", sa.Text))
    op.create_index("nsync_record_id", "nsync_record", ["id"])
    # The rows stay until then, since they also say which DIDs are PUBLIC.
    op.execute(
        "INSERT INTO nsync_kept (name, value) SELECT 'unindexed', value FROM nsync_kept WHERE name = 'catalogue'"
        " ON CONFLICT DO NOTHING"
    )
