"""Tests how many votes a member is said to hold (R5.1)."""

import pytest

from nsync.core.charter.documents import new_charter
from nsync.core.charter.votes import Votes
from tests.support.charters import after, key, listed

pytestmark = pytest.mark.quick


FIRST = new_charter("test", [*map(listed, ("atlas", "belle2", "cms", "ska")), listed("babar", heir="belle2")])


@pytest.mark.parametrize(
    ("entry", "proposer", "said"),
    [
        (listed("cms", scopes=["cms.", "more."]), "cms", "cms would hold 1 of 5 votes"),
        (listed("cms", left=[]), "cms", "cms would hold 0 of 4 votes"),
        (listed("ska", key("cms")), "cms", "cms would hold 2 of 5 votes: it votes for ska"),
        (listed("babar"), "cms", "belle2 would hold 2 of 5 votes: it votes for babar"),
        (
            listed("dune"),
            "cms",
            "cms would hold 1 of 6 votes. If it holds the new root keys of dune, it has 2 of 6 votes",
        ),
        (
            listed("belle2", key("new"), heir="cms"),
            "atlas",
            "cms would hold 3 of 5 votes, which is A MAJORITY ON ITS OWN: it votes for belle2 and babar",
        ),
    ],
)
def test_inherited_shared_and_new_keys_count(entry, proposer, said):
    assert said in Votes(FIRST, after(FIRST, entry, by=[])).describe([proposer])
