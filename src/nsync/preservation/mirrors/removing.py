"""Removes a mirror, unless the federation would lose more with it than the operator allows."""

from __future__ import annotations

from typing import NamedTuple

from nsync.errors import ConfigError
from nsync.instance.dialogue import Dialogue
from nsync.preservation.mirrors import last_copies, progress, rules
from nsync.preservation.mirrors.last_copies import MirrorLoss
from nsync.preservation.mirrors.listing import MirrorHost, named
from nsync.preservation.mirrors.rules import EndedRules
from nsync.wording import counted


class RemovedMirror(NamedTuple):
    """Says what a removal has done."""

    rules: EndedRules
    loss: MirrorLoss


def remove(
    host: MirrorHost, name: str, dialogue: Dialogue, second_too: bool = False, last_too: bool = False
) -> RemovedMirror:
    """Ends the rules that a mirror has made, and forgets it. Raises ConfigError, and changes
    nothing, if a file would be left with no other holder, or with one, and that is not allowed."""
    database = host.database

    def allowed_loss() -> MirrorLoss:
        with database.reading() as tx:
            return _allowed(last_copies.loss(tx, name), second_too, last_too)

    with database.reading() as tx:
        taken = progress.amounts(tx, named(tx.connection, name)).taken
    loss = allowed_loss()
    dialogue.note(f"mirror {name} has {taken}. The reaper may then delete {counted(loss.files, 'file')} here")
    if loss.last or loss.second:
        dialogue.warn(_risk(loss))
    dialogue.confirm(f"End the rules of mirror {name}?")
    loss = allowed_loss()  # the question may have waited for long
    return RemovedMirror(rules.end(database, name), loss)


def _allowed(loss: MirrorLoss, second_too: bool, last_too: bool) -> MirrorLoss:
    if not last_too and (loss.last or (loss.second and not second_too)):
        raise ConfigError(
            f"nothing is removed: {_risk(loss)}. Let another organisation mirror the data first, give them a rule of"
            f" your own ('rucio rule add'), or add {'--last-copies' if loss.last else '--second-copies'} to let them go"
        )
    return loss


def _risk(loss: MirrorLoss) -> str:
    if loss.last:
        return f"this may be the last copy of {counted(loss.last, 'file')}, such as {loss.example}"
    return f"only one organisation would be left with {counted(loss.second, 'file')}, such as {loss.example}"
