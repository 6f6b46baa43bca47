"""Adds the tables of counted copies, mirrors and checks.

Revision ID: 0005
Revises: 0004
"""

import sqlalchemy as sa
from alembic import op

revision = "0005"
down_revision = "0004"
branch_labels = None
depends_on = None


def by_bytes(chars: int) -> sa.String:
    return sa.String(chars).with_variant(sa.String(chars, collation="C"), "postgresql")


def upgrade() -> None:
    add_counts()
    add_checks()
    add_mirrors()


def add_counts() -> None:
    op.create_table(
        "nsync_dataset",
        sa.Column("scope", by_bytes(255), nullable=False),
        sa.Column("name", by_bytes(1024), nullable=False),
        sa.Column("type", sa.String(1), nullable=False),
        sa.Column("digest", sa.String(32), nullable=False),
        sa.Column("home", sa.String(255), nullable=False),
        sa.Column("due", sa.BigInteger(), nullable=False),
        sa.Column("counted_ms", sa.BigInteger(), nullable=False),
        sa.Column("files", sa.BigInteger(), nullable=False),
        sa.Column("bytes", sa.BigInteger(), nullable=False),
        sa.Column("copies", sa.Integer(), nullable=False),
        sa.Column("holdings", sa.Text(), nullable=False),
        sa.Column("reports", sa.Text()),
        sa.PrimaryKeyConstraint("scope", "name"),
    )
    op.create_index("nsync_dataset_digest", "nsync_dataset", ["digest"])
    op.create_index("nsync_dataset_rare", "nsync_dataset", ["copies", "scope", "name"])
    for index, columns, condition in (
        ("nsync_dataset_due", ["counted_ms"], "due > 0"),
        ("nsync_dataset_reported", ["scope", "name"], "reports IS NOT NULL"),
    ):
        where = sa.text(condition)
        op.create_index(index, "nsync_dataset", columns, postgresql_where=where, sqlite_where=where)
    op.create_table(
        "nsync_dataset_in",
        sa.Column("container", sa.String(32), nullable=False),
        sa.Column("dataset", sa.String(32), nullable=False),
        sa.PrimaryKeyConstraint("container", "dataset"),
        sqlite_with_rowid=False,
    )
    op.create_index("nsync_dataset_in_dataset", "nsync_dataset_in", ["dataset"])


def add_mirrors() -> None:
    op.create_table(
        "nsync_mirror",
        sa.Column("name", by_bytes(64), nullable=False),
        sa.Column("choice", sa.Text(), nullable=False),
        sa.Column("rse_expression", sa.Text(), nullable=False),
        sa.Column("account", sa.String(255), nullable=False),
        sa.Column("activity", sa.String(255)),
        sa.Column("budget", sa.BigInteger()),
        sa.Column("is_rare_first", sa.Boolean(), nullable=False),
        sa.Column("is_ending", sa.Boolean(), nullable=False),
        sa.Column("revision", sa.Integer(), nullable=False),
        sa.PrimaryKeyConstraint("name"),
    )
    op.create_table(
        "nsync_mirrored",
        sa.Column("mirror", by_bytes(64), nullable=False),
        sa.Column("scope", by_bytes(255), nullable=False),
        sa.Column("name", by_bytes(1024), nullable=False),
        sa.Column("state", sa.String(16), nullable=False),
        sa.Column("files", sa.BigInteger(), nullable=False),
        sa.Column("bytes", sa.BigInteger(), nullable=False),
        sa.Column("shared_files", sa.BigInteger(), nullable=False),
        sa.Column("shared_bytes", sa.BigInteger(), nullable=False),
        sa.Column("rule_id", sa.Uuid(as_uuid=False)),
        sa.Column("is_made_locked", sa.Boolean(), nullable=False),
        sa.Column("why", sa.Text(), nullable=False),
        sa.PrimaryKeyConstraint("mirror", "scope", "name"),
    )


def add_checks() -> None:
    op.create_table(
        "nsync_verified",
        sa.Column("scope", by_bytes(255), nullable=False),
        sa.Column("name", by_bytes(1024), nullable=False),
        sa.Column("rse_id", sa.String(32), nullable=False),
        sa.Column("tried_ms", sa.BigInteger(), nullable=False),
        sa.Column("latest", sa.Text()),
        sa.Column("whole", sa.Text()),
        sa.Column("trouble", sa.Text()),
        sa.Column("signed_as", sa.String(255)),
        sa.Column("is_changed", sa.Boolean(), nullable=False),
        sa.PrimaryKeyConstraint("scope", "name", "rse_id"),
    )
    for index, condition in (("trouble", "trouble IS NOT NULL"), ("changed", "is_changed")):
        where = sa.text(condition)
        op.create_index(
            f"nsync_verified_{index}", "nsync_verified", ["rse_id"], postgresql_where=where, sqlite_where=where
        )
    op.create_table(
        "nsync_bad_copy",
        sa.Column("rse_id", sa.String(32), nullable=False),
        sa.Column("scope", by_bytes(255), nullable=False),
        sa.Column("name", by_bytes(1024), nullable=False),
        sa.Column("finding", sa.String(16), nullable=False),
        sa.Column("standing", sa.String(16), nullable=False),
        sa.Column("text", sa.Text(), nullable=False),
        sa.Column("why", sa.Text(), nullable=False),
        sa.Column("also_bad", sa.Text(), nullable=False),
        sa.Column("checked_ms", sa.BigInteger(), nullable=False),
        sa.PrimaryKeyConstraint("rse_id", "scope", "name"),
    )
    op.create_index("nsync_bad_copy_standing", "nsync_bad_copy", ["standing", "rse_id"])
    op.create_table(
        "nsync_verify_run",
        sa.Column("key", sa.String(32), nullable=False),
        sa.Column("command", sa.Text(), nullable=False),
        sa.Column("began_ms", sa.BigInteger(), nullable=False),
        sa.Column("seen_ms", sa.BigInteger(), nullable=False),
        sa.PrimaryKeyConstraint("key"),
    )
