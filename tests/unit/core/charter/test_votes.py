"""Tests how many votes a member is said to hold (R5.1)."""

import pytest

from nsync.core.charter.documents import new_charter
from nsync.core.charter.votes import Votes
from tests.support import messages
from tests.support.charters import after, key, listed

FIRST = new_charter("test", [*map(listed, ("atlas", "belle2", "cms", "ska")), listed("babar", heir="belle2")])


@pytest.mark.parametrize(
    ("entry", "proposer", "said"),
    [
        (listed("cms", scopes=["cms.", "more."]), "cms", messages.WOULD_HAVE_VOTES.format("cms", 1, 5)),
        (listed("cms", left=[]), "cms", messages.WOULD_HAVE_VOTES.format("cms", 0, 4)),
        (listed("ska", key("cms")), "cms", messages.WOULD_VOTE_FOR.format("cms", "2 of 5", "ska")),
        (listed("babar"), "cms", messages.WOULD_VOTE_FOR.format("belle2", "2 of 5", "babar")),
        (
            listed("dune"),
            "cms",
            messages.WOULD_HAVE_VOTES_WITH_ROOTS.format("cms", "1 of 6", "dune", "2 of 6"),
        ),
        (
            listed("belle2", key("new"), heir="cms"),
            "atlas",
            messages.WOULD_HAVE_MAJORITY.format("cms", "3 of 5", "belle2 and babar"),
        ),
    ],
)
def test_inherited_shared_and_new_keys_count(entry, proposer, said):
    assert said in Votes(FIRST, after(FIRST, entry, by=[])).describe([proposer])
