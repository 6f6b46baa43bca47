"""Tests which texts count as formulas."""

from __future__ import annotations

import pytest

from nsync.records import formulas


@pytest.mark.parametrize(
    "formula",
    [
        *(r"$B^{\pm} \to J/\psi$", r"$\sqrt{s_{\mathrm{NN}}}$", r"$\bar t_1^2$", "$Z$", "$Z'$", "$pp$"),
        *(r"$13\,\text{TeV}$", r"$p_\text{T}$", r"$\frac{a+b}{2}$"),
    ],
)
def test_a_formula_of_physics_is_found_among_prices(formula: str) -> None:
    pieces = list(formulas.split(f"$5 {formula} $6"))
    assert [(text, term is not None) for text, term in pieces] == [("$5 ", False), (formula, True), (" $6", False)]


@pytest.mark.parametrize(
    "text",
    [
        "$5 or $6",
        r"$\input{x}$",
        "$a^b^c$",
        "$a^$",
        "$a^b'$",
        r"$\text{a_b}$",
        r"$\frac{a}$",
        r"$\sqrt[$",
        "$a_{b$",
        "$a_b}{$",
        "$a_b%$",
        "$^^5cinput$",
        r"$\pi\$",
    ],
)
def test_what_tex_would_refuse_or_run_is_text(text: str) -> None:
    assert list(formulas.split(text)) == [(text, None)]
