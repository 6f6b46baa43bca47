"""Compares the sheets and runs of the library with the single statements that they stand for."""

from __future__ import annotations

import pytest

from tests.support.plugins.repetitions import seeds
from tests.support.stores.bulk_histories import played, shown, singly

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("seed", seeds(2, 100))
def test_packed_statements_mean_what_single_ones_mean(seed):
    with singly(), played(seed) as (_, expected):
        pass
    with played(seed) as (home, outcomes):
        for outcome, of_single_ones in zip(outcomes, expected):
            assert outcome == of_single_ones
        with home._database.writing() as tx:
            tx.rebuild()
        assert shown(home) == expected[-1]
