"""Stores codes for the merge rules of conflicts, and a flag for postponed open-data states.

Earlier releases had both only as sentences, which are read here for the last time. The column
`loser_id` is filled when the catalogue derives its conflicts again (version 8 of the rules).

Revision ID: 0020
Revises: 0019
"""

import sqlalchemy as sa
from alembic import op

revision = "0020"
down_revision = "0019"
branch_labels = None
depends_on = None

FILL_RULES = """UPDATE nsync_conflict SET rule = CASE rule
    WHEN 'the type, size and checksums of a DID never change' THEN 'identity'
    WHEN 'of concurrent values, the newest is shown' THEN 'newest'
    WHEN 'a large value counts only if all its parts are there' THEN 'large-value'
    WHEN 'a DID shows at most 1000 metadata fields, with 1048576 bytes in all' THEN 'metadata-limit'
    WHEN 'a dataset holds files, a container holds datasets or containers, an archive holds files' THEN 'types'
    WHEN 'a container holds datasets or containers, not both' THEN 'mixed'
    WHEN 'a container cannot contain itself, directly or through others' THEN 'cycle'
    WHEN 'DIDs of a scope that is marked not attachable cannot be attached' THEN 'attachable'
    WHEN 'only its home changes what a closed collection holds' THEN 'closed'
    WHEN 'of concurrent statements about a scope, ''not attachable'' wins' THEN 'mark'
    WHEN 'of a concurrent close and reopen, the close wins' THEN 'close'
    WHEN 'a collection with an open-data state stays closed' THEN 'reopen'
    WHEN 'of concurrent open-data states, SUSPENDED wins' THEN 'state'
    WHEN 'a DOI names only one DID' THEN 'doi'
    WHEN 'a record id names only one DID' THEN 'record-id'
    ELSE rule END"""


def upgrade() -> None:
    op.add_column("nsync_conflict", sa.Column("loser_id", sa.Text, nullable=False, server_default=""))
    op.execute(FILL_RULES)
    op.add_column("nsync_unwritten", sa.Column("is_postponed", sa.Boolean, nullable=False, server_default=sa.false()))
    op.execute(
        "UPDATE nsync_unwritten SET is_postponed = TRUE"
        " WHERE reason = 'it becomes PUBLIC when this node has caught up with its peers'"
    )
