"""Adds the index by which the causes of a parked batch are found without reading the batch.

Revision ID: 0018
Revises: 0017
"""

from alembic import op

revision = "0018"
down_revision = "0017"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.create_index("nsync_parked_cause", "nsync_parked", ["is_cause", "kind", "batch"])
