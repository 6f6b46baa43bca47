"""Lets the node publish what it withholds, when the operator says so (`nsync bridge allow`).

    allow            a scope or a DID: its withheld changes, or else its pause by `publish_max`
    allow_metadata   a private or doubtful field
    allow_value      a doubtful text, in all fields

What is published stays in the logs of all members. So each function that allows values shows them
first and asks, while no transaction is open, and only then writes.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from nsync.common.clocks import wall_ms
from nsync.common.wording import counted, printable
from nsync.core.namespace.keys import Did, Scope, did_of
from nsync.errors import ConfigError
from nsync.instance import config, names
from nsync.instance.dialogue import Dialogue
from nsync.records.personal_data import can_be_released
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.host.engine import get_engine
from nsync.rucio_access.tables.private_values import unlisted
from nsync.rucio_bridge import operations
from nsync.rucio_bridge.diagnosis import extent
from nsync.rucio_bridge.diagnosis.reasons import Cause, Waits
from nsync.rucio_bridge.operations import Leaving
from nsync.store import migrations
from nsync.store.sql.transactions import retried
from nsync.store.withheld import CONFIRMED, REDACTED, WITHDRAWN, Withheld, field_name


class _NotAgreedError(Exception):
    """Undoes the permission for redacted values that the operator has not seen."""

    def __init__(self, values: Mapping[Withheld, object]) -> None:
        self.values = values


def allow(what: str, dialogue: Dialogue) -> tuple[bool, list[Withheld]]:
    """Allows what is withheld of SCOPE or SCOPE:NAME. Returns whether anything was withheld, and
    the allowed changes. Raises ConfigError.

    One call does only one of these, so that the operator allows no more than he means:

    1. If it is paused by `[nsync] publish_max`, it lifts that limit.
    2. It allows changes of another member's data. If cms has a grant for a scope of atlas, it
       withholds those from before the grant, and removals that one of its daemons may have made.
    3. It allows the redacted values of a DID, after it has shown them and asked.
    4. With none of these, it lifts the limit in advance.
    """
    agreed: Mapping[Withheld, object] = {}
    while True:  # no transaction waits for the answer, so the values may change meanwhile
        try:
            return _allow(what, agreed)
        except _NotAgreedError as error:
            agreed = error.values
        dialogue.note("Their home has signed the redaction of these values, or of a part of them:")
        for row, value in agreed.items():
            dialogue.note("  " + printable(f"{row.field} of {row.fact}: {value}"))
        dialogue.confirm("Publish ALL of them again, to every member and reader?")


@retried
def _allow(what: str, agreed: Mapping[Withheld, object]) -> tuple[bool, list[Withheld]]:
    settings = config.read_public()
    scope, colon, name = what.partition(":")
    database = RucioDatabase(get_engine(), settings.charter, settings.me)
    with database.writing_known_rucio("nothing is allowed", snapshot=False) as tx:
        if released := operations.allow_withheld(tx, Did(scope, name) if colon else Scope(scope)):  # cases 2 and 3
            if (values := _redacted_values(tx, released)) and values != agreed:
                raise _NotAgreedError(values)
            return True, released
        if colon:
            missing = names.no_did(tx.connection, tx.charter, Did(scope, name))
        else:
            missing = names.no_scope(tx.connection, tx.charter, scope)
        if missing:
            raise ConfigError(f"{missing}; 'nsync did withheld' lists what is paused")
        was_paused = operations.allow(tx, Did(scope, name) if colon else Scope(scope))  # cases 1 and 4
        if colon and not was_paused:
            _require_nothing_withheld(tx, Did(scope, name))  # the error undoes the permission
        return was_paused, []


def _redacted_values(tx: RucioTransaction, rows: Collection[Withheld]) -> dict[Withheld, object]:
    """Returns the value in Rucio for each of `rows` that lists a redacted one."""
    redacted = {row: did_of(row.fact) for row in rows if row.code == REDACTED}
    entries = tx.rows.read_dids(list(set(redacted.values())))
    values = {
        (did, field_name(field)): value for did, entry in entries.items() for field, value in entry.stated().items()
    }
    return {row: values.get((did, row.field)) for row, did in redacted.items()}


def _require_nothing_withheld(tx: RucioTransaction, did: Did) -> None:
    """Raises ConfigError if the DID has something withheld that `allow` does not publish, such as
    a value that cannot be shared. The operator probably means that, and not the limit."""
    for wait in Waits(tx).why(extent.of_did(tx, did), [Cause.WITHHELD, Cause.NO_HOME, Cause.DOUBTFUL]):
        # These two need no decision: the operator has confirmed the removal, or withdrawn the DID.
        if wait.row is not None and wait.row.code not in (CONFIRMED, WITHDRAWN):
            raise ConfigError(
                f"nothing is allowed: {did} is not paused, and this command does not publish {wait}. To do:"
                f" {wait.advice}"
            )


def allow_metadata(pattern: str, dialogue: Dialogue) -> Leaving:
    """Allows a pattern that has left `[nsync] private_metadata`, or the doubtful keys that it
    matches. A key that is named in full can be allowed before any shared DID has it. It first
    shows what that publishes, and asks. Raises ConfigError."""
    database = _database()
    with database.reading() as tx:
        _require_releasable(database, tx, pattern)
        leaving = operations.leaving_with(tx, pattern)
        # `leaving` describes the values that would be published. `within` has the doubtful keys.
        if not (pattern in tx.private.patterns or leaving.within) and ("*" in pattern or "?" in pattern):
            others = ", ".join(unlisted(tx.connection)) or "none"
            raise ConfigError(
                f"nothing is allowed: the pattern {pattern} is not in effect, and matches no field that "
                f"'nsync status' lists as possibly private. Patterns that have left [nsync] private_metadata: {others}"
            )
    _confirm_release(pattern, leaving, dialogue)
    _end_pattern(database, pattern, leaving)
    return leaving


def allow_value(text: str, dialogue: Dialogue) -> Leaving:
    """Allows a text that looks personal, or the paths below a folder, under all keys. It first
    shows what that publishes, and asks. Raises ConfigError."""
    if not can_be_released(text):
        raise ConfigError(
            f"nothing is allowed: {text!r} does not look personal. Give a whole text as the metadata have it, or a"
            " folder that ends with a slash, such as /store/user/shared/"
        )
    database = _database()
    with database.reading() as tx:
        migrations.require_current(tx.connection)
        database.require_known(tx, "nothing is allowed")
        leaving = operations.leaving_with_text(tx, text)
    _confirm_release(text, leaving, dialogue)
    # A pattern is allowed only for the keys that the operator has seen. A text needs no such list:
    # he agrees to the text itself, wherever it is now or later.
    _allow_text(database, text)
    return leaving


def _database() -> RucioDatabase:
    settings = config.read_public()
    return RucioDatabase(get_engine(), settings.charter, settings.me)


def _confirm_release(what: str, leaving: Leaving, dialogue: Dialogue) -> None:
    dialogue.note(
        "These fields would be published, each listed with one of its values:"
        if leaving.keys
        else f"No shared DID has a value that only {what} keeps private."
    )
    for key in leaving.keys:  # users' values must not control the terminal
        line = f"{key.key} ({key.kind}, {counted(key.dids, 'DID')}): {key.sample} in {key.sample_did}"
        dialogue.note("  " + printable(line))
    # A key is allowed with its whole value, in which other keys may match private patterns.
    for name, patterns in leaving.within.items():
        if patterns:
            dialogue.warn(f"this publishes the private fields in {printable(name)} too: {', '.join(sorted(patterns))}")
    if not leaving.is_all:
        dialogue.warn("the node has not published all changes yet, so further DIDs with such values may be shared")
    values = counted(sum(key.dids for key in leaving.keys), "value")
    dialogue.confirm(
        f"Publish {values} of {what} now, and all later ones? Guests can read them, and they stay in the logs of"
        " all members for ever."
    )


@retried
def _end_pattern(database: RucioDatabase, pattern: str, seen: Leaving) -> None:
    with database.writing_known_rucio("nothing is allowed", snapshot=False) as tx:
        _require_releasable(database, tx, pattern)
        operations.end_pattern(tx, pattern, seen)


@retried
def _allow_text(database: RucioDatabase, text: str) -> None:
    with database.writing_known_rucio("nothing is allowed", snapshot=False) as tx:
        operations.allow_text(tx, text)


def _require_releasable(database: RucioDatabase, tx: RucioTransaction, pattern: str) -> None:
    migrations.require_current(tx.connection)
    database.require_known(tx, "nothing is allowed")
    if reason := config.why_not_released(tx.connection, pattern, wall_ms()):
        raise ConfigError(f"nothing is allowed: {reason}")
