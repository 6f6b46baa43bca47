"""Tests which values `[nsync] mirrors` and `--mirrors` take."""

from __future__ import annotations

import pytest

from nsync.errors import ConfigError
from nsync.instance.mirrors_option import checked
from tests.support.fixed_keys import CHARTER


@pytest.mark.parametrize(
    ("value", "words"), [("all", ("all",)), ("none", ()), ("cms,belle2", ("cms", "belle2")), ("cms,\n cms", ("cms",))]
)
def test_a_right_value_gives_its_words(value: str, words: tuple[str, ...]) -> None:
    assert checked("mirrors", value, CHARTER, "atlas") == words


@pytest.mark.parametrize(
    ("value", "said"),
    [
        ("cms, bele2", "Did you mean 'belle2'?"),
        ("All", "Did you mean 'all'?"),
        ("true", "You can write all, none, belle2, cms"),
        ("all, cms", "or only names"),
        (",", "or only names"),
        ("atlas", "your own organisation"),
    ],
)
def test_a_wrong_value_says_what_to_write(value: str, said: str) -> None:
    with pytest.raises(ConfigError, match=r"^mirrors: ") as refused:
        checked("mirrors", value, CHARTER, "atlas")
    assert said in str(refused.value)
