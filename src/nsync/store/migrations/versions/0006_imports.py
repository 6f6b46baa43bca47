"""Adds the tables of imports, and of uploads in parts.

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
    _upload_parts()
    _imported()
    _sources()


def _upload_parts() -> None:
    op.create_table(
        "nsync_upload_part",
        sa.Column("id", sa.String(32), nullable=False),
        sa.Column("owner", sa.String(255), nullable=False),
        sa.Column("until_ms", sa.BigInteger(), nullable=False),
        sa.Column("files", sa.LargeBinary(), nullable=False),
        sa.PrimaryKeyConstraint("id"),
    )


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


def _sources() -> None:
    op.create_table(
        "nsync_source",
        sa.Column("name", by_bytes(64), nullable=False),
        sa.Column("url", sa.Text(), nullable=False),
        sa.Column("choice", sa.Text(), nullable=False),
        sa.Column("every_s", sa.Integer()),
        sa.Column("process", sa.Text(), nullable=False),
        sa.Column("seen_ms", sa.BigInteger(), nullable=False),
        sa.Column("pass_ms", sa.BigInteger()),
        sa.Column("as_of_ms", sa.BigInteger()),
        sa.Column("problem", sa.Text(), nullable=False),
        sa.Column("is_rechosen", sa.Boolean(), nullable=False),
        sa.Column("removed_ms", sa.BigInteger(), nullable=False),
        *(sa.Column(name, sa.Text(), nullable=False) for name in ("holds", "waiting", "approved", "removed")),
        sa.PrimaryKeyConstraint("name"),
    )
    op.create_table(
        "nsync_source_did",
        sa.Column("source", by_bytes(64), nullable=False),
        sa.Column("scope", by_bytes(255), nullable=False),
        sa.Column("name", by_bytes(1024), nullable=False),
        sa.Column("source_scope", sa.String(255), nullable=False),
        sa.Column("did_type", sa.String(1), nullable=False),
        sa.Column("state", sa.String(16)),
        sa.Column("stamp", sa.String(32), nullable=False),
        sa.Column("children", sa.Text(), nullable=False),
        sa.Column("files", sa.BigInteger(), nullable=False),
        sa.Column("replicas", sa.BigInteger(), nullable=False),
        sa.Column("read_ms", sa.BigInteger(), nullable=False),
        sa.Column("problem", sa.Text(), nullable=False),
        sa.PrimaryKeyConstraint("source", "scope", "name"),
    )
