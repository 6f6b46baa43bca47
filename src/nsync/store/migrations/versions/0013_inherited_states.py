"""Lets the node fill the search index, and compare and count public data again, since fewer links
pass a state on (R5.9). The sums get further values, which an earlier nsync cannot read.

Revision ID: 0013
Revises: 0012
"""

from alembic import op

revision = "0013"
down_revision = "0012"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.execute(
        "INSERT INTO nsync_kept (name, value) SELECT 'unindexed', value FROM nsync_kept WHERE name = 'catalogue'"
        " ON CONFLICT DO NOTHING"
    )
    op.execute("DELETE FROM nsync_kept WHERE name = 'basis of the counts'")
    op.execute("UPDATE nsync_comparison SET due = due + 1")
