"""Tests that no name of a file leads out of the directory of a download."""

from __future__ import annotations

import pytest
from rucio.common.exception import InputValidationError

from nsync.client.local_names import check_path


@pytest.mark.parametrize("name", ["..", "../x", "a/../../x", "/store/../../etc/passwd", "a\\b", "a\nb", "\x1b[2J"])
def test_a_name_that_leads_elsewhere_is_refused(name: str) -> None:
    with pytest.raises(InputValidationError, match="not downloaded"):
        check_path(name)


@pytest.mark.parametrize("name", ["x", "a..b", "/store/data/x.root", "a/b"])
def test_other_names_are_fine(name: str) -> None:
    check_path(name)
