"""Adds the digests by which a change from before a grant is recognised.

Revision ID: 0017
Revises: 0016
"""

import sqlalchemy as sa
from alembic import op

revision = "0017"
down_revision = "0016"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.add_column("nsync_withheld", sa.Column("digest", sa.LargeBinary))
