"""Tests that after a redaction every member behaves as it would without it, and no table of nsync
has the value; where that is not so, the home does not say "done" (R5.10)."""

from __future__ import annotations

import pytest

from tests.support.bridge.redaction_histories import Play, random_acts
from tests.support.plugins.repetitions import sampled, seeds, times

pytestmark = pytest.mark.postgres

HISTORIES = {
    "import": "set atlas i document, redact i, vote, run_import, run_import corrected, run_import reverted",
    "old source": "run_import corrected, redact i, run_import retitled, vote, allow i, retitle atlas i",
    "old key": "correct atlas d, redact d, vote, retitle atlas d, revert_and_retitle cms d, revert_and_retitle atlas d",
    "corrected undo": "withdraw_or_undo d, redact d document, vote, correct atlas d, withdraw_or_undo d, "
    "retitle atlas d, revert_and_retitle atlas d",
    "equal file": "leave belle2, unset atlas f0 contact, redact f0, vote, come_back informed",
    "vote waits": "move f0, redact f0, move f0, vote",
    "absent grantee": "leave cms, retitle cms d, withdraw_or_undo d, redact d, vote, come_back",
    "informed grantee": "set atlas d note, leave cms, revert cms d note, redact d, come_back informed, vote",
    "private key": "toggle_private, redact d, toggle_private, vote, allow d",
    "cancelled": "move f0, redact f0, move f0, cancel, vote",
    "replaced": "withdraw_or_undo d, redact d note, withdraw_or_undo d, redact f0, vote, unset atlas f0 contact",
}
ALONE = {name: {"name": name} for name in HISTORIES}


@pytest.mark.parametrize("name", sampled([], list(HISTORIES)))
def test_a_history_keeps_the_promises(prepared_postgresql, tmp_path, name):
    with prepared_postgresql.copied(tmp_path) as instances:
        Play(instances).play(HISTORIES[name].split(", "))


@pytest.mark.parametrize("seed", seeds(1, 20))
def test_a_random_history_keeps_the_promises_and_can_be_finished(prepared_postgresql, tmp_path, seed):
    with prepared_postgresql.copied(tmp_path) as instances:
        play = Play(instances)
        play.play(random_acts(seed, times(8, 40)))
        play.finish()
