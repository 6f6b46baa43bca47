"""Tests that HTML in an abstract becomes paragraphs, and that all else stays text."""

from __future__ import annotations

import pytest

from nsync.records import markup


@pytest.mark.parametrize(
    ("text", "lines"),
    [
        (" <p> One\n <i>two</i> </p><P>three<br/>four", ["One two", "three", "four"]),
        ("one\nline\n\nnext", ["one line", "next"]),
        ("Cuts:<ul><li>a<br>b<li><p>c</p></ul>end", ["Cuts:", "- a b", "- c", "end"]),
        ("<pre>\nif a:\n  b</pre>", ["if a:", "  b"]),
        ("<table><tr> <th>run</th><td>7</td></tr></table>", ["run | 7"]),
        ("10<sup>3</sup> p<sub>T</sub> &lt;b&gt; &pi;", ["10^3 p_T <b> π"]),
        ("a<script>alert(1)</script><!-- note -->b<img src=x onerror=alert(1)>", ["ab"]),
        ("\x1b[2J\0\ud800\u202e&#x202e;", ["\ufffd[2J" + "\ufffd" * 4]),
    ],
)
def test_html_becomes_readable_lines(text: str, lines: list[str]) -> None:
    assert markup.plain(markup.paragraphs(text)).split("\n") == lines


@pytest.mark.parametrize(
    "text",
    ["pT < 20 GeV", "pT<20, m>5", "a<b and c>d", "mean <pT> of Z->ee", "x<y", "<![x", "<!-- a", "R&D ?a=1&copy=2"],
)
def test_what_only_looks_like_markup_stays(text: str) -> None:
    assert markup.plain(markup.paragraphs(f"<p>{text}</p>")) == text


@pytest.mark.parametrize(
    "address", ["javascript:alert(1)", "data:text/html,x", "//example.org", "/docs", "https://", "https://a\nb"]
)
def test_only_http_is_linked(address: str) -> None:
    (found,) = markup.paragraphs(f'<a href="{address}">no</a> <a href="https://example.org/?a=1&amp;b">yes</a>')
    assert found.phrases == (("no ", None), ("yes", "https://example.org/?a=1&b"))


def test_a_long_text_is_cut_visibly() -> None:
    (found,) = markup.paragraphs("&#" + "9" * 10 * markup.TEXT_CHARS_MAX + ";")
    assert len(found.text) == markup.TEXT_CHARS_MAX + 1
    assert found.text.endswith(markup.CUT)


@pytest.mark.parametrize(
    "text",
    [
        "Mean <b> = 3.5 fm, <p> = 0.7 GeV, <u> = 0.6c.",
        "<p> = 0.7 GeV",
        "The mean <p> rises with <b>, and so does <p>.",
        "Call <script> with a file, and wait",
    ],
)
@pytest.mark.parametrize("around", ["{}", "<p>{}</p>", "<P>{} <b></b><script></script><p>"])
def test_a_mean_value_is_no_tag(text, around):
    assert markup.plain(markup.paragraphs(around.format(text))) == text
