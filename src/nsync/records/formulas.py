"""Finds the formulas in a text, such as $B^{\\pm} \\to J/\\psi K^{\\pm}$.

LaTeX is a programming language. So only a well-formed formula of the symbols below counts as one,
and all else is text: also "$5 or $6", and a formula with any other command.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple, Optional, Union

SYMBOLS = {
    **{"alpha": "α", "beta": "β", "gamma": "γ", "delta": "δ", "varepsilon": "ε", "epsilon": "ϵ", "zeta": "ζ"},
    **{"eta": "η", "theta": "θ", "iota": "ι", "kappa": "κ", "lambda": "λ", "mu": "μ", "nu": "ν", "xi": "ξ"},
    **{"pi": "π", "rho": "ρ", "sigma": "σ", "tau": "τ", "upsilon": "υ", "varphi": "φ", "phi": "ϕ", "chi": "χ"},
    **{"psi": "ψ", "omega": "ω", "Gamma": "Γ", "Delta": "Δ", "Theta": "Θ", "Lambda": "Λ", "Xi": "Ξ", "Pi": "Π"},
    **{"Sigma": "Σ", "Upsilon": "Υ", "Phi": "Φ", "Psi": "Ψ", "Omega": "Ω", "ell": "ℓ", "pm": "±", "mp": "∓"},
    **{"to": "→", "rightarrow": "→", "times": "×", "leq": "≤", "geq": "≥", "approx": "≈", "sim": "∼"},
    **{"prime": "′", "ast": "∗", "infty": "∞", "surd": "√"},
}
"""Maps the commands of LaTeX that stand for one character to this character."""

_COMMANDS = {
    **{r"\bar": "bar", r"\overline": "bar", r"\sqrt": "root"},
    **dict.fromkeys((r"\mathrm", r"\mathit", r"\mathcal"), "group"),
}
_OTHER_SIGNS = {"'": "′", **dict.fromkeys((r"\,", r"\;", "\\ ", "~"), "\u202f")}
_SCRIPTS = {"^": "above", "_": "below"}
_FORMULA = re.compile(r"\$([^$]{1,200})\$")
"""Matches what may be a formula. Its length limits how deep its braces are."""
_WORDS = re.compile(r"\\text(?:rm)?\{([A-Za-z0-9 .,+/()-]*)\}")
_SIGN = re.compile(r"\\text(?:rm)?\{[^{}]*\}|\\[A-Za-z]+|\\[,; ]|[^ ]")
_PLAIN = re.compile(r"[A-Za-z0-9()\[\]+*/=<>|.,:-]")


class Term(NamedTuple):
    """Holds a part of a formula that has parts itself."""

    kind: str
    """What it is: "group", "above", "below", "bar" or "root"."""
    parts: tuple[Union[str, Term], ...]


def split(text: str) -> Iterator[tuple[str, Optional[Term]]]:
    """Yields the pieces of `text`, each with its formula or with None."""
    start = search_from = 0
    while match := _FORMULA.search(text, search_from):
        try:
            formula = _formula(match[1])
        except (ValueError, IndexError):
            search_from = match.end() - 1  # its closing $ may open a real formula
            continue
        yield text[start : match.start()], None
        yield match[0], formula
        start = search_from = match.end()
    yield text[start:], None


def _formula(text: str) -> Term:
    """Parses the text between two dollar signs. Raises ValueError or IndexError if it is no
    formula."""
    if not re.search(r"[\\^_]|\A(?:[A-Za-z]'*){1,3}\Z", text):
        raise ValueError("it can be the text between two prices")
    # A stack with the next sign on top. The added brace ends the whole formula.
    signs = ["}", *reversed(_SIGN.findall(text))]
    parts = _until_brace(signs)
    if signs:
        raise ValueError("a brace closes nothing")
    return Term("group", parts)


def _until_brace(signs: list[str]) -> tuple[Union[str, Term], ...]:
    """Takes the parts up to a closing brace off the end of `signs`."""
    parts: list[Union[str, Term]] = []
    scripts = ""
    while (sign := signs.pop()) != "}":
        if sign in _SCRIPTS and sign not in scripts:  # TeX refuses x^a^b
            scripts += sign
            parts.append(Term(_SCRIPTS[sign], (_atom(signs.pop(), signs),)))
        elif sign in _COMMANDS and signs[-1] != "[":  # \sqrt[ takes one more argument
            scripts = ""
            parts.append(Term(_COMMANDS[sign], (_atom(signs.pop(), signs),)))
        elif sign == "'" and "^" in scripts:
            raise ValueError("TeX takes a prime for a second superscript")
        elif sign == r"\frac":
            scripts = ""
            parts += [_bracketed(_atom(signs.pop(), signs)), "/", _bracketed(_atom(signs.pop(), signs))]
        else:
            scripts = ""
            parts.append(_OTHER_SIGNS.get(sign) or _atom(sign, signs))
    return tuple(parts)


def _bracketed(part: Union[str, Term]) -> Union[str, Term]:
    """Returns one side of a fraction as it is written in a line."""
    return Term("group", ("(", part, ")")) if isinstance(part, Term) and len(part.parts) > 1 else part


def _atom(sign: str, signs: list[str]) -> Union[str, Term]:
    if sign == "{":
        return Term("group", _until_brace(signs))
    if _PLAIN.fullmatch(sign):
        return sign
    if words := _WORDS.fullmatch(sign):
        return Term("group", tuple(words[1]))
    if sign[1:] in SYMBOLS:
        return SYMBOLS[sign[1:]]
    raise ValueError(f"{sign} is not known")
