"""Finds the limiting options that an operator has meant to set, and that nothing reads, and the
lists and expressions that cannot be read (R7.24).

Their defaults limit less than he wanted, and what is signed meanwhile can never be erased.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import accumulate
from typing import NamedTuple, Optional

from rucio.common.config import get_config

from nsync.common.wording import meant, one_line, slip_of
from nsync.instance.option_table import OPTIONS
from nsync.instance.options import LISTS, ONLY_OURS, SECTION, is_ours, problem_with_list, unknown
from nsync.store.misread_options import WAITING

OF_SHARING = ("private_metadata", "publish_max", "rse_expression", "shared_scopes", "scope_map", "mirrors")
"""The options that limit what is shared."""
_OF_VISITORS = ("guest_requests_per_s", "guest_requests_at_once", "public_requests_per_s", "public_requests_at_once")
_MEANWHILE = {
    **dict.fromkeys(OF_SHARING, WAITING),
    **dict.fromkeys((*_OF_VISITORS, "server_threads"), "meanwhile it can only lower the default limit"),
    **dict.fromkeys(("readers_tls_cert", "readers_tls_key"), "meanwhile readers_listen stays closed"),
}
"""All limiting options, each with what holds while it is misread."""

_INDENTED = re.compile(r"\n([\w -]+?) *[=:] *(.*)")
"""An indented option, which the parser takes for a further line of the value before it."""
_BY_WORDS = {frozenset(name.split("_")): name for name in OPTIONS}


class Misread(NamedTuple):
    """Describes a line of rucio.cfg that was meant as an option."""

    problem: str
    """What is wrong, with the right spelling."""
    value: str


def find() -> dict[str, Misread]:
    """Returns the limiting options that are not set, although a line was meant as them, and the
    options with values that cannot be meant."""
    parser = get_config()
    unread = {
        option: line
        for option, line in _lines()
        if option in _MEANWHILE and not parser.get(SECTION, option, raw=True, fallback="")
    }
    return {**dict(_wrong_values()), **unread}


def of_sharing() -> dict[str, str]:
    """Returns those for which new data wait, each with its problem."""
    return {option: line.problem for option, line in find().items() if _MEANWHILE.get(option, WAITING) == WAITING}


def problems() -> list[str]:
    """Says of each what is wrong and what follows from it, and then names the other unknown
    options."""
    misread = find()
    texts = [f"{line.problem}; {_MEANWHILE.get(option, WAITING)}" for option, line in misread.items()]
    if names := [name for name in unknown() if _meant_by(SECTION, name) not in misread]:
        texts.append(
            f"[nsync] has unknown options: {', '.join(names)}. They have no effect; docs/operator/configuration.md"
            " lists those that exist"
        )
    return texts


def _wrong_values() -> Iterator[tuple[str, Misread]]:
    parser = get_config()
    for option in LISTS:
        if problem := problem_with_list(option):
            yield option, Misread(problem, parser.get(SECTION, option, raw=True, fallback=""))
    # The expression of Rucio's listing is the default of ours.
    section = SECTION if parser.has_option(SECTION, "rse_expression") else "opendata"
    expression = parser.get(section, "rse_expression", fallback=None)
    if (expression or section == SECTION) and not _is_expression(expression or ""):
        problem = (
            f"[{section}] rse_expression = {one_line(expression or '')} is not a valid RSE expression: write it on one"
            " line, without blanks, quotes or comments, as OpenData=True&tier=1"
        )
        yield "rse_expression", Misread(problem, expression or "")


def _is_expression(text: str) -> bool:
    """Tells whether a text has the syntax of Rucio's RSE expressions."""
    if re.fullmatch(r"[A-Za-z]+=[A-Za-z]+", text):  # the usual case spares a command the import of Rucio's core
        return True
    from rucio.core.rse_expression_parser import PATTERN

    depths = [0, *accumulate({"(": 1, ")": -1}.get(char, 0) for char in text)]
    return re.fullmatch(PATTERN, text) is not None and min(depths) == depths[-1] == 0


def _lines() -> Iterator[tuple[str, Misread]]:
    parser = get_config()
    for section in parser.sections():
        for name, value in parser.items(section, raw=True):
            if not is_ours(section, name):
                continue
            if (option := _meant_by(section, name)) is not None:
                yield option, Misread(f"[{section}] {name} is not an option: write {option} in [{SECTION}]", value)
            for indented, its_value in _INDENTED.findall(value):
                if indented in OPTIONS:
                    problem = f"[{section}] {indented} is read as a part of {name}: remove the blanks before it"
                    yield indented, Misread(problem, its_value)


def _meant_by(section: str, name: str) -> Optional[str]:
    """Returns the option of [nsync] for which a name probably stands, unless it is read."""
    if section == SECTION and name in OPTIONS:
        return None
    if section == "opendata" and name not in ONLY_OURS:  # its rse_expression is the default of ours
        return None if get_config().has_option(section, "rse_expression") else slip_of(name, ["rse_expression"])
    return _BY_WORDS.get(frozenset(re.split(r"[\W_]+", name))) or meant(name, OPTIONS)
