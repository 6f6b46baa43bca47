"""Gives each parked fact the code of its reason, and the kind of its batch.

Earlier releases had both only in their texts, which stay as they are. A reason that is not known
here gets the code "local", so that it is never sent to a peer.

Revision ID: 0007
Revises: 0006
"""

import sqlalchemy as sa
from alembic import op

revision = "0007"
down_revision = "0006"
branch_labels = None
depends_on = None


# LIKE is avoided: SQLite ignores the case, and printed SQL can have its percent signs doubled.
def begins(column: str, text: str) -> str:
    return f"substr({column}, 1, {len(text)}) = '{text}'"


def ends(column: str, text: str) -> str:
    return f"substr({column}, length({column}) - {len(text) - 1}) = '{text}'"


def contains(column: str, text: str) -> str:
    return f"replace({column}, '{text}', '') <> {column}"


# The first match counts. The name of a hidden batch also ends with " rest".
FILL = f"""UPDATE nsync_parked SET
kind = CASE
    WHEN {begins("batch", "hidden: ")} THEN 'hidden'
    WHEN {ends("batch", " left")} THEN 'kept'
    WHEN {ends("batch", " rest")} THEN 'partial'
    ELSE 'whole' END,
code = CASE
    WHEN {begins("reason", "waits for ")} THEN 'waits'
    WHEN {begins("reason", "the operator hides it here;")} THEN 'hidden'
    WHEN {begins("reason", "Rucio refused the rows")} THEN 'error'
    WHEN {begins("reason", "an unexpected error ended the writing of the rows")} THEN 'error'
    WHEN {ends("reason", "or the schema here must allow it")} THEN 'bad-name'
    WHEN {ends("reason", "; its home must change it")} THEN 'bad-value'
    WHEN {ends("reason", " must change it")} AND {contains("reason", "; else ")} THEN 'own-storage'
    WHEN {ends("reason", " must change it")} THEN 'bad-value'
    WHEN {ends("reason", " must correct the replica")} THEN 'bad-value'
    ELSE 'local' END"""


def upgrade() -> None:
    op.add_column("nsync_parked", sa.Column("kind", sa.String(16), nullable=False, server_default="whole"))
    op.add_column("nsync_parked", sa.Column("code", sa.String(32), nullable=False, server_default="local"))
    op.execute(FILL)
