"""Writes and reads the HTTP headers in which a node speaks of itself.

    Nsync-Version: 0.3.0
    Nsync-Compared: {"applied":"…","pending":0,"uncompared":0,"incomplete":1,"examples":[["…","…"]]}

They are no part of a message, so a node that does not know them ignores them. A header that cannot
be read counts as absent: it never fails an exchange. What is read is safe to print.
"""

from __future__ import annotations

import json
import re
from typing import Any, Optional

from nsync.core.log.heads import EXAMPLES_MAX, PeerStatusReport, WithdrawnHoldings

VERSION_HEADER = "Nsync-Version"
"""The header of every answer and request that names the release of nsync. 0.2.0 sends
none."""
COMPARED_HEADER = "Nsync-Compared"
"""The header of an answer to hello that tells what the peer has applied and compared."""

STATUS_REPORT_BYTES_MAX = 2048
"""The size of the value of COMPARED_HEADER. Web proxies often allow 4 KiB for all headers."""
COUNT_MAX = (1 << 63) - 1
"""The greatest number of collections that a peer may report."""

_VERSION = re.compile(r"[0-9][0-9A-Za-z.+!_-]{0,63}")
_DIGEST = re.compile(r"[0-9a-f]{32}")
_CAUSE = re.compile(r"[0-9A-Za-z._-]{1,64}")
_SHORT_DIGEST = re.compile(r"[0-9a-f]{16}")
_OPTIONAL = ("parked", "parked_codes", "withdrawn")
_COUNTS = ("pending", "uncompared", "incomplete")


def decode_version(text: str) -> str:
    """Returns the release in a header; empty if it names none."""
    return text if _VERSION.fullmatch(text) else ""


def encode_status_report(word: PeerStatusReport) -> str:
    """Returns the header for `word`, in printable ASCII. An example that does not fit is left out;
    the numbers still count it."""
    said = word._replace(examples=(), parked=(), parked_codes=(), withdrawn=None)
    for batch, _ in word.parked:  # first all names, then the reasons that there is room for
        said = _if_it_fits(said._replace(parked=(*said.parked, (batch, ""))), said)
    for place, parked_batch in enumerate(word.parked[: len(said.parked)]):
        said = _if_it_fits(said._replace(parked=(*said.parked[:place], parked_batch, *said.parked[place + 1 :])), said)
    for example in (given for given in word.examples[:EXAMPLES_MAX] if _is_example(list(given))):
        said = _if_it_fits(said._replace(examples=(*said.examples, example)), said)
    for code in word.parked_codes:  # last, so that they take no room from what older nodes read
        said = _if_it_fits(said._replace(parked_codes=(*said.parked_codes, code)), said)
    return _json(said if word.withdrawn is None else _with_holdings(said, word.withdrawn))


def _with_holdings(word: PeerStatusReport, holdings: WithdrawnHoldings) -> PeerStatusReport:
    for count in range(len(holdings.counts) + 1):
        longer = word._replace(withdrawn=holdings._replace(counts=holdings.counts[:count]))
        if len(_json(longer)) > STATUS_REPORT_BYTES_MAX:
            break
        word = longer
    return word


def _if_it_fits(word: PeerStatusReport, otherwise: PeerStatusReport) -> PeerStatusReport:
    return word if len(_json(word)) <= STATUS_REPORT_BYTES_MAX else otherwise


def decode_status_report(text: str) -> Optional[PeerStatusReport]:
    """Returns the word in a header; None if it is malformed. The keys of a newer peer are
    ignored."""
    if len(text) > STATUS_REPORT_BYTES_MAX or not text.isascii():
        return None
    try:
        found = json.loads(text)
    except (ValueError, RecursionError):
        return None
    if not _is_word(found):
        return None
    examples = tuple((_printable(did), cause) for did, cause in found["examples"])
    parked = tuple((_printable(batch), _printable(reason)) for batch, reason in found.get("parked", ()))
    codes = tuple((_printable(batch), code) for batch, code in found.get("parked_codes", ()))
    pending, uncompared, incomplete = (found[name] for name in _COUNTS)
    applied, holdings = bytes.fromhex(found["applied"]), _holdings_in(found.get("withdrawn"))
    return PeerStatusReport(applied, pending, uncompared, incomplete, examples, parked, codes, holdings)


def _holdings_in(found: Any) -> Optional[WithdrawnHoldings]:
    if not isinstance(found, list) or len(found) != 3:
        return None
    known, total, held = found
    if not (_matches(_DIGEST, known) and _is_count(total) and isinstance(held, list) and all(map(_is_held, held))):
        return None
    return WithdrawnHoldings(known, total, tuple(map(tuple, held)))


def _is_held(found: Any) -> bool:
    if not isinstance(found, list) or len(found) != 3:
        return False
    name, dids, files = found
    return _matches(_SHORT_DIGEST, name) and _is_count(dids) and _is_count(files)


def _is_count(found: Any) -> bool:
    return type(found) is int and 0 <= found <= COUNT_MAX


def _json(word: PeerStatusReport) -> str:
    said = {name: value for name, value in word._asdict().items() if name not in _OPTIONAL or value}
    return json.dumps({**said, "applied": word.applied.hex()}, separators=(",", ":"))


def _is_word(found: Any) -> bool:
    return (
        isinstance(found, dict)
        and _matches(_DIGEST, found.get("applied"))
        and all(_is_count(found.get(name)) for name in _COUNTS)
        and isinstance(found.get("examples"), list)
        and len(found["examples"]) <= EXAMPLES_MAX
        and all(map(_is_example, found["examples"]))
        and isinstance(found.get("parked", []), list)
        and all(map(_is_pair, found.get("parked", ())))
        and isinstance(found.get("parked_codes", []), list)
        and all(map(_is_example, found.get("parked_codes", ())))
    )


def _is_pair(found: Any) -> bool:
    return isinstance(found, list) and len(found) == 2 and all(isinstance(part, str) for part in found)


def _is_example(found: Any) -> bool:
    return _is_pair(found) and _matches(_CAUSE, found[1])


def _matches(pattern: re.Pattern[str], found: Any) -> bool:
    return isinstance(found, str) and pattern.fullmatch(found) is not None


def _printable(did: str) -> str:
    return "".join(c if c.isprintable() else "?" for c in did)
