"""Gives authors, instances and states columns of their own.

Earlier releases had them only within names and sentences, which are read here for the last time.

Revision ID: 0014
Revises: 0013
"""

import sqlalchemy as sa
from alembic import op

revision = "0014"
down_revision = "0013"
branch_labels = None
depends_on = None

# The table, the column, its type and its default.
COLUMNS = (
    ("nsync_parked", "changeset", sa.String(128), ""),
    ("nsync_parked", "author", sa.Text, ""),
    ("nsync_parked", "withdrawal", sa.Text, ""),
    ("nsync_conflict", "winner_instance", sa.Text, ""),
    ("nsync_conflict", "loser_instance", sa.Text, ""),
    ("nsync_audit", "kind", sa.String(32), "missed"),
    ("nsync_comparison", "example", sa.Text, ""),
    ("nsync_comparison", "is_local", sa.Boolean, sa.false()),
    ("nsync_mirrored", "cause", sa.String(16), ""),
    ("nsync_verify_run", "by_reading", sa.Boolean, sa.false()),
    ("nsync_node", "key", sa.String(16), ""),
    ("nsync_node", "key_file", sa.String(16), ""),
)

AUDIT_KINDS = {
    "another branch of the own log was applied": "own-branch",
    "from time to time": "periodic",
    "data became public": "published",
    "other RSEs are lent": "other-rses",
    "the name or the paths of a lent RSE have changed": "moved",
    "the grants of replica have changed": "granted",
    "publish was granted": "publish-granted",
    "withdrawn content leaves": "leaves",
    "a collection leaves after its content": "emptied",
    "withdrawn content returns": "returns",
    "a collection becomes public again after its content": "public-again",
}
# These two were reworded each time that they were shown.
AUDIT_REASONS = {"other-rses": "other RSEs are shared", "moved": "the name or the paths of a shared RSE have changed"}


# LIKE is avoided: SQLite ignores the case, and printed SQL can have its percent signs doubled.
def position(column: str, text: str) -> str:
    function = "strpos" if op.get_context().dialect.name == "postgresql" else "instr"
    return f"{function}({column}, '{text}')"


def before(column: str, text: str) -> str:
    """All of the column if `text` is not in it."""
    end = position(f"{column} || '{text}'", text)
    return f"substr({column}, 1, {end} - 1)"


def after(column: str, text: str) -> str:
    """Empty if `text` is not in the column."""
    end = position(f"{column} || '{text}'", text)
    return f"substr({column}, {end} + {len(text)})"


def is_instance(name: str) -> str:
    """A DID has a colon, and a sentence has a blank."""
    return f"{position(name, ':')} = 0 AND {position(name, ' ')} = 0"


def fill_parked() -> None:
    # The names are "CHANGESET", "CHANGESET rest", "CHANGESET left" and "hidden: DID rest".
    op.execute(
        """UPDATE nsync_parked SET changeset = CASE kind
        WHEN 'whole' THEN batch
        WHEN 'hidden' THEN substr(batch, 9, length(batch) - 13)
        ELSE substr(batch, 1, length(batch) - 5) END"""
    )
    # Only "INSTANCE FIRST-LAST" and "INSTANCE RSE NAME" have an author, not "charter version 3".
    author, rest = before("changeset", " "), after("changeset", " ")
    is_numbered = f"substr({rest}, 1, 1) IN ('0', '1', '2', '3', '4', '5', '6', '7', '8', '9')"
    op.execute(
        f"UPDATE nsync_parked SET author = {author}"
        f" WHERE {is_instance(author)} AND ({is_numbered} OR substr({rest}, 1, 4) = 'RSE ')"
    )
    op.execute(f"UPDATE nsync_parked SET withdrawal = {after('reason', '; ')} WHERE code = 'withdrawn'")


def fill_conflicts() -> None:
    for side in ("winner", "loser"):  # "INSTANCE: VALUE", or a sentence about no single statement
        instance = before(side, ": ")
        op.execute(f"UPDATE nsync_conflict SET {side}_instance = {instance} WHERE {is_instance(instance)}")


def fill_audits() -> None:
    for reason, kind in AUDIT_KINDS.items():
        op.execute(
            f"UPDATE nsync_audit SET kind = '{kind}', reason = '{AUDIT_REASONS.get(kind, reason)}'"
            f" WHERE reason = '{reason}'"
        )


def fill_mirrors() -> None:
    op.execute("UPDATE nsync_mirrored SET cause = 'not-public', why = '' WHERE why = 'its data were not public'")
    op.execute("UPDATE nsync_mirrored SET cause = 'no-quota' WHERE why = 'there is not enough quota or space'")
    op.execute("UPDATE nsync_mirrored SET cause = 'refused' WHERE cause = '' AND why <> ''")


def fill_nodes() -> None:
    # "PROCESS|KEY|KEY_FILE". Up to 0.4.0 the column has only the process.
    keys = after("process", "|")
    op.execute(
        f"UPDATE nsync_node SET process = {before('process', '|')},"
        f" key = {before(keys, '|')}, key_file = {after(keys, '|')}"
    )


def trim_bad_copies() -> None:
    # "RSE: ANSWER". The RSE is in `rse_id` too. Its name has no blank, unlike a sentence.
    rse = before("text", ": ")
    op.execute(
        f"UPDATE nsync_bad_copy SET text = {after('text', ': ')}"
        f" WHERE {position('text', ': ')} > 0 AND {position(rse, ' ')} = 0"
    )


def upgrade() -> None:
    for table, column, column_type, default in COLUMNS:
        op.add_column(table, sa.Column(column, column_type, nullable=False, server_default=default))
    fill_parked()
    fill_conflicts()
    fill_audits()
    fill_mirrors()
    fill_nodes()
    trim_bad_copies()
    arguments = "command || ' '"
    op.execute(f"UPDATE nsync_verify_run SET by_reading = ({position(arguments, ' --read ')} > 0)")
    # The node fills the new columns when it compares these collections again.
    op.execute("UPDATE nsync_comparison SET due = due + 1 WHERE state = 'incomplete'")
