"""Adds the tables of imports.

Revision ID: 0006
Revises: 0005
"""

import sqlalchemy as sa
from alembic import op

revision = "0006"
down_revision = "0005"
branch_labels = None
depends_on = None


def by_bytes(chars: int) -> sa.String:
    return sa.String(chars).with_variant(sa.String(chars, collation="C"), "postgresql")


def upgrade() -> None:
    _imported()


def _imported() -> None:
    op.create_table(
        "nsync_imported",
        sa.Column("id", sa.BigInteger().with_variant(sa.Integer(), "sqlite"), nullable=False),
        sa.Column("source", sa.String(255), nullable=False),
        sa.Column("scope", by_bytes(255), nullable=False),
        sa.Column("name", by_bytes(1024), nullable=False),
        sa.Column("type", sa.String(1)),
        sa.PrimaryKeyConstraint("id"),
    )
    op.create_index("nsync_imported_did", "nsync_imported", ["scope", "name"], unique=True)
    op.create_table(
        "nsync_imported_part",
        sa.Column("scope", by_bytes(255), nullable=False),
        sa.Column("name", by_bytes(1024), nullable=False),
        sa.Column("item", sa.BigInteger(), nullable=False, autoincrement=False),
        sa.Column("is_listed", sa.Boolean(), nullable=False),
        sa.Column("is_attached", sa.Boolean(), nullable=False),
        sa.Column("since", sa.DateTime(), nullable=False),
        sa.Column("stated", sa.LargeBinary(), nullable=False),
        sa.PrimaryKeyConstraint("scope", "name", "item"),
    )
    op.create_index("nsync_imported_part_item", "nsync_imported_part", ["item"])
