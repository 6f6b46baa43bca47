"""Writes a citation as BibTeX. Each text of the record stays text in LaTeX, but for the formulas
that `formulas` knows."""

from __future__ import annotations

import hashlib
import re
import unicodedata

from nsync.records import doi, formulas
from nsync.records.authors import Creator
from nsync.records.citation import DRAFT, Citation, suspension_remark

BIBTEX_AUTHORS_MAX = 100
"""Limits the authors before "and others". Some styles print them all."""

_ESCAPES = {
    **{char: rf"{{\ensuremath{{\{name}}}}}" for name, char in formulas.SYMBOLS.items()},
    **{char: f"\\{char}" for char in "#$%&_"},
    # BibTeX counts a brace also after a backslash.
    **{"{": r"{\textbraceleft}", "}": r"{\textbraceright}", "\\": r"{\textbackslash}"},
    **{"~": r"{\textasciitilde}", "^": r"{\textasciicircum}", "`": r"{\textasciigrave}"},
    **{"<": r"{\textless}", ">": r"{\textgreater}", "|": r"{\textbar}"},
    **{"ß": r"{\ss}", "ø": r"{\o}", "Ø": r"{\O}", "ł": r"{\l}", "Ł": r"{\L}", "æ": r"{\ae}", "Æ": r"{\AE}"},
    **{"đ": r"{\dj}", "Đ": r"{\DJ}", "ð": r"{\dh}", "Ð": r"{\DH}", "þ": r"{\th}", "Þ": r"{\TH}"},
    **{"œ": r"{\oe}", "Œ": r"{\OE}", "ı": r"{\i}"},
}
_ACCENTS = {
    **dict(zip("\u0300\u0301\u0302\u0303\u0304\u0305\u0306\u0307\u0308\u030a\u030b\u030c", "`'^~==u.\"rHv")),
    **dict(zip("\u0323\u0327\u0328\u0331", "dckb")),
}
"""Maps accents to their commands. BibTeX cuts a first name after its first byte."""
_SYMBOL_NAMES = {char: name for name, char in formulas.SYMBOLS.items()}
_SYMBOL_ACCENTS = {"\u0303": "tilde", "\u0304": "bar", "\u0305": "bar"}
"""The accents of superpartners and antiparticles, for letters that LaTeX has only in formulas."""
_SCRIPTS = {"^": "⁰¹²³⁴⁵⁶⁷⁸⁹⁺⁻", "_": "₀₁₂₃₄₅₆₇₈₉₊₋"}
_GREEK_WORD = re.compile(f"(?<![Ά-ώ])[Ά-ώ]*(?![{''.join(_SYMBOL_NAMES)}])[Ά-ώ][Ά-ώ]*")
"""Matches Greek letters of which one is no symbol, such as a vowel with an accent. They are a name,
while μμ is physics."""
_PIECE = re.compile(
    "|".join([_GREEK_WORD.pattern, *(f"[{chars}]+" for chars in _SCRIPTS.values()), ".[\u0300-\u036f]*"]), re.DOTALL
)
"""Matches a Greek word, a superscript, a subscript, or a character with its accents."""
_LIGATURE = re.compile(r"([-',])(?=\1)")
"""Matches the first of two signs that TeX would join to another one."""
_PLAIN = re.compile(r"[A-Za-z0-9._:/-]+")


def as_bibtex(citation: Citation) -> str:
    """Returns a citation as one entry of BibTeX, of the type that all styles know."""
    names = [_name(creator) for creator in citation.creators[:BIBTEX_AUTHORS_MAX]]
    if len(citation.creators) > len(names):
        names.append("others")
    notes = [citation.version and f"Version {citation.version}", f"Rucio DID {citation.did}"]
    if citation.is_draft:
        notes.append(DRAFT)
    if citation.is_suspended:
        notes.append(suspension_remark(citation))
    fields = {
        "author": " and ".join(names),
        "title": f"{{{_with_formulas(citation.title) or _escaped(citation.did)}}}",  # the braces keep the letter case
        "year": citation.year,
        "howpublished": _escaped(citation.publisher),
        # Styles read these two unescaped. The link can carry any DOI, percent-encoded.
        "doi": citation.doi if re.fullmatch(r"[A-Za-z0-9._:/;()+-]+", citation.doi) else "",
        "url": citation.doi and doi.url(citation.doi),
        "note": _escaped(". ".join(filter(None, notes))),
    }
    lines = "".join(f"  {name} = {{{value}}},\n" for name, value in fields.items() if value)
    return f"@misc{{{_key(citation)},\n{lines}}}"


def _key(citation: Citation) -> str:
    """Returns the DOI or the DID as a key. Two records get two keys, also for BibTeX, to which the
    letter case does not count."""
    if _PLAIN.fullmatch(citation.doi):
        return citation.doi
    plain = "-".join(_PLAIN.findall(citation.did)).lower()[:80]
    return plain if plain == citation.did else f"{plain}-{hashlib.sha256(citation.did.encode()).hexdigest()[:8]}"


def _name(creator: Creator) -> str:
    """Returns a name of which BibTeX takes no word for "and", and no collaboration for a person."""
    parts = [_escaped(part) for part in creator.family_and_given]
    if not parts:
        return f"{{{_escaped(creator.name)}}}"
    is_plain = [re.fullmatch(r"(?!.*\band\b)\w[\w .'-]*(?<!-)", part, re.I) for part in creator.family_and_given]
    return ", ".join(part if plain else f"{{{part}}}" for part, plain in zip(parts, is_plain))


def _with_formulas(text: str) -> str:
    return "".join(_escaped(piece) if formula is None else piece for piece, formula in formulas.split(text))


def _escaped(text: str) -> str:
    return _LIGATURE.sub(r"\1{}", "".join(map(_piece, _PIECE.findall(unicodedata.normalize("NFC", text)))))


def _piece(piece: str) -> str:
    """Returns a match of _PIECE in LaTeX. What LaTeX has no command for stays in UTF-8."""
    if _GREEK_WORD.fullmatch(piece):
        return piece
    for sign, chars in _SCRIPTS.items():
        if piece[0] in chars:
            plain = piece.translate(str.maketrans(chars, "0123456789+-"))
            return rf"{{\ensuremath{{{sign}{{{plain}}}}}}}"
    letter, *accents = list(unicodedata.normalize("NFD", piece))
    if accents and letter.isascii() and letter.isalpha() and _ACCENTS.keys() >= set(accents):
        for accent in accents:
            letter = rf"\{_ACCENTS[accent]}{{{letter}}}"
        return f"{{{letter}}}"
    if letter in _SYMBOL_NAMES and len(accents) == 1 and accents[0] in _SYMBOL_ACCENTS:
        return rf"{{\ensuremath{{\{_SYMBOL_ACCENTS[accents[0]]}{{\{_SYMBOL_NAMES[letter]}}}}}}}"
    return "".join(_ESCAPES.get(char, char) for char in piece)
