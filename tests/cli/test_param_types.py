"""Tests that what operators type or copy from a mail is understood, or refused with its cause."""

from __future__ import annotations

import quopri
import textwrap
from datetime import datetime, timezone

import click
import pytest
from hypothesis import given
from hypothesis import strategies as st

from nsync.cli import param_types
from nsync.cli.membership import join
from nsync.common.wording import slip_of
from nsync.core.charter.invitation import Invitation
from nsync.errors import ConfigError

INVITED = Invitation("https://nsync.ska.example.org:8440/node", bytes(range(16)), b"\xfb" * 16, (b"\xf8" * 32,))
LINE = str(INVITED)
COMMAND = f"nsync join '{LINE}' --url https://YOUR-HOST --scope YOUR-PREFIX."
NOON = datetime(2999, 1, 31, 12, tzinfo=timezone.utc)


@pytest.mark.parametrize(
    ("form", "typed", "meant"),
    [
        (param_types.URL, "HTTPS://Ska.org/", "https://Ska.org"),
        (param_types.URL, " <https://ska.org:8440/node/>\r", "https://ska.org:8440/node"),
        (param_types.URL, "https://[::1]:8440", "https://[::1]:8440"),
        (param_types.ADDRESS, "[::]:8440", ("::", 8440)),
        (param_types.ADDRESS, ":::8440", ("::", 8440)),
        (param_types.FUTURE, "2999-01-31", NOON.replace(hour=0)),
        *(
            (param_types.FUTURE, f"2999-01-31{one}", NOON)
            for one in ("T12:00:00", " 12:00", "t12:00z", " 12:00:00 UTC")
        ),
        *(
            (param_types.FUTURE, f"2999-01-31{one}", NOON)
            for one in ("T13:00+01:00", " 06:00:00 -0600", "T12:00:00.000Z")
        ),
        (param_types.DOI_PREFIX, "https://doi.org/10.5072/", "10.5072/"),
        (param_types.ROOT, f"{'AB' * 20}\n> {'AB' * 12}.", "ab" * 32),
        (param_types.ROOT, "my keys/root.key", "my keys/root.key"),
    ],
)
def test_a_value_is_understood(form: param_types.Form, typed: str, meant: object) -> None:
    assert form.convert(typed, None, None) == meant


@pytest.mark.parametrize(
    ("form", "typed", "cause"),
    [
        *(
            (param_types.URL, f"https://ska.org:{port}", "a port is a number")
            for port in ("0", "", "84400", "44e", "４４３")
        ),
        *(
            (param_types.URL, one, "should be https://HOST")
            for one in ("ftp://ska.org", "https://me:pw@ska.org", "https://[")
        ),
        *(
            (param_types.URL, one, "host name")
            for one in ("https://", "https://ska..org", "https://ska.org,", "https://é.org")
        ),
        (param_types.URL, "https:/ska.org", "write https://ska.org"),
        (param_types.URL, "https://YOUR-HOST", "placeholder"),
        (param_types.SCOPE_PREFIX, "YOUR-PREFIX.", "placeholder"),
        (param_types.SCOPE_PREFIX, "“ska.”", "which is not allowed in a scope"),
        (param_types.SCOPE_PREFIX, "ska:", "which is not allowed in a scope"),
        (param_types.ADDRESS, "https://ska.org:8440", "should be ADDRESS:PORT"),
        *(
            (param_types.FUTURE, one, "is not a valid time")
            for one in ("01/02/2999", "2999-02-30", "2999-01-31 12:00 CST", "tomorrow")
        ),
        (param_types.FUTURE, "9999-12-31T23:59-12:00", "is not a valid time"),
        (param_types.FUTURE, "2020-01-01T01:00+01:00", "is in the past: it is 2020-01-01 00:00:00 UTC"),
        (param_types.NEW_INSTANCE, "s" * 20, "up to 19"),
        (param_types.POSITION, "7:abab", "with 32 digits"),
        (param_types.NAME, "caf\udce9", "not valid UTF-8"),
    ],
)
def test_a_value_is_refused_with_its_cause(form: param_types.Form, typed: str, cause: str) -> None:
    with pytest.raises(click.BadParameter, match=cause):
        form.convert(typed, None, None)


@given(st.sampled_from(["", "https://", "https://[", "2999-01-31T", "7:"]), st.text("[]:/.@-+0a9é \n\0℀", max_size=12))
def test_no_text_raises_another_error(beginning: str, rest: str) -> None:
    for form in (one for one in vars(param_types).values() if isinstance(one, param_types.Form)):
        try:
            form.convert(beginning + rest, None, None)
        except click.BadParameter:
            continue


def test_a_name_in_a_series_is_no_slip() -> None:
    known = ["atlas.run1", "atlas.common", "atlas.a"]
    slips = {one: slip_of(one, known) for one in ("atlas.run2", "atlas.b", "atlas.Common", "atlas.commno")}
    assert slips == {"atlas.run2": None, "atlas.b": None, "atlas.Common": known[1], "atlas.commno": known[1]}


# ---- invitations


@pytest.mark.parametrize(
    "mailed",
    [
        *(form.format(LINE) for form in ("<{}>", "{}.", "<{}>.", "({})", "‘{}’", "<URL:{}>", "{0}<{0}>", "[{0}]({0})")),
        f"See https://ska.org/ and then {LINE}\n\nBest regards",
        COMMAND,
        COMMAND.replace("'", ""),
        LINE.replace("#", "%23"),
        LINE.replace("https", "HTTPS"),
        f"{LINE[:60]}\N{ZERO WIDTH SPACE}{LINE[60:]}",
        f"{LINE[:60]}\\\n{LINE[60:]}",
        quopri.encodestring(LINE.encode()).decode(),
    ],
)
def test_an_invitation_is_found_in_a_mail(mailed: str) -> None:
    assert Invitation.read(mailed) == INVITED


@pytest.mark.parametrize("mark", ["", "> ", ">> ", "> > ", "    "])
def test_an_invitation_may_be_wrapped_anywhere_and_split_by_a_shell(mark: str) -> None:
    for width in range(20, len(LINE)):
        lines = [mark + one for one in textwrap.wrap(f"<{LINE}>.", width, break_on_hyphens=False)]
        for words in (["\r\n".join(lines)], " ".join(lines).split()):
            given = join.make_context("join", ["--url", "https://dune.org", *words, "--scope=dune.", "--yes"]).params
            assert (Invitation.read(given["invitation"]), given["scopes"]) == (INVITED, ("dune.",)), words


def test_a_mistyped_option_is_no_piece_of_an_invitation() -> None:
    with pytest.raises(click.NoSuchOption):
        join.make_context("join", [LINE, "--scpoe", "dune."])


@pytest.mark.parametrize("mailed", [LINE[:-1], LINE[:72], f"{LINE} dune", LINE[8:], LINE.replace("8440", "84400"), ""])
def test_a_part_of_an_invitation_is_refused(mailed: str) -> None:
    with pytest.raises(ConfigError, match="is not a complete invitation"):
        Invitation.read(mailed)


@pytest.mark.parametrize(
    ("text", "count"), [("7B", 7), ("10TB", 10**13), ("1.5 gb", 15 * 10**8), ("2TiB", 2**41), ("3k", 3000)]
)
def test_a_size_is_read_by_its_unit(text: str, count: int) -> None:
    assert param_types.bytes_in(text) == count


@pytest.mark.parametrize("text", ["", "10", "0GB", "-1TB", "1,5TB", "10 TBs", "1iB", "10EB", "nanTB"])
def test_what_is_no_size_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"is not a valid size|should be between"):
        param_types.bytes_in(text)
