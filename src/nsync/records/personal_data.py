"""Recognises texts that look personal: a mail address, the subject of a certificate, a telephone
number, a home folder or a password (R7.28).

Each form is narrow enough that the names and numbers of physics pass.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Optional

_MAIL = re.compile(
    r"""
    @ (?<=\w@) (?<!\bgit@)                           # not git@github.com, which is a repository
    (?! N*LO(?![a-z]) | [\dp.]+_?[kMGT]eV )          # not aMC@NLO.Herwig, or pp@13TeV.nominal
    (?:[\w-]+\.)+
    (?! (?:root|lhe|hepmc|tar|gz|tgz|txt|csv|dat|json|xml|yaml|log|cfg)\b )  # not the name of a file
    [a-z]{2,} (?![a-z\d])
    """,
    re.IGNORECASE | re.VERBOSE,
)
_JOB_ID = re.compile(r"(?<![\w.+-])\d+\.\d+@")
"""The beginning of the id of a batch job, such as 27279.93@schedd.example.org."""
_SUBJECT = re.compile(
    r"""
    (?<![\w?&]) (?i:CN) \ ?=\ ?
    (?! (?:[a-z]+/)? (?:[a-z\d-]+\.)+ [a-z\d-]{2,} \. (?:[a-z]{2}|org|edu|gov|net|com|int|cern)
        (?![\w.-]|\ \w)                              # not eos.cern.ch or host/eos.cern.ch
    )
    [^\W\d]
    """,
    re.VERBOSE,
)
_TELEPHONE = re.compile(
    r"""
    \+ (?<![\w.+]\+) (?=[1-9])
    (?: (?!\d{5,}[\ /-]+\d)                          # not the uncertainties +15000-12000
        \d (?: (?:[\ /-]|\ ?\(|\)\ ?|\ [/-]\ )? \d ){8,14}  # 9 to 15 digits, and no decimal point
      | \d{1,3} [\ .] \d{1,4} (?:\.\d{2,4}){2,4}     # +33.4.50.12.34.56
    )
    (?!\.?\d)
    """,
    re.VERBOSE,
)
_HOME = re.compile(
    r"/(?:[a-z]*home(?:s|\d+|-\w)?|users?|work/[a-z])/\w|\\Users\\\w|(?<![^\s=:])~[a-z]\w{2,}/", re.IGNORECASE
)
_PASSWORD_KEYS = ("password", "passwd", "api_key", "apikey", "access_token", "secret_key", "client_secret")
"""The endings of the names of keys that hold a password."""
_PASSWORD_OPTION = re.compile(rf"(?:{'|'.join(_PASSWORD_KEYS)})=\S", re.IGNORECASE)
_PASSWORD_IN_URL = re.compile(r"://[^\s/:@]+:[^\s/@]+@")
_NO_HOME = re.compile(
    r"""
    https?:// (?:(?!/eos/|/afs/)\S)*                 # a URL, up to the path of a file system
    | \b (?:docs?|documentation|manual) /users?\b    # docs/user/tutorial
    | /users?/ [\w-]+ \. (?:md|rst|html|pdf) \b      # guides/user/intro.md
    """,
    re.IGNORECASE | re.VERBOSE,
)
"""Matches what only looks like a home folder. Web sites have pages such as /home/index.html."""

_FORMS_BY_SIGN = (("@", _PASSWORD_IN_URL), ("=", _SUBJECT), ("=", _PASSWORD_OPTION), ("+", _TELEPHONE))
_SIGNS = re.compile(rf"[@+~]|cn ?=|home|[/\\](?:user|work/)|{'|'.join(_PASSWORD_KEYS)}")
"""What each of these forms has in lower case, also within JSON."""


def may_be_personal(text: str) -> bool:
    """Tells quickly whether a text, or a text within this JSON, needs a closer look."""
    return _SIGNS.search(text.lower()) is not None


def personal_at(text: str) -> Optional[int]:
    """Returns a position at which `text` looks personal; None if there is none."""
    # Each form is tried only if its sign is there, since a bulk change has millions of values.
    if "@" in text and (found := _MAIL.search(_without(_JOB_ID, text))):
        return found.start()
    for sign, form in _FORMS_BY_SIGN:
        if sign in text and (found := form.search(text)):
            return found.start()
    if text.lower().endswith(_PASSWORD_KEYS) and " " not in text:
        return 0
    if "/" not in text and "\\" not in text:
        return None
    found = _HOME.search(_without(_NO_HOME, text))
    return None if found is None else found.start()


def _without(form: re.Pattern[str], text: str) -> str:
    """Returns a text with blanks in the places of a form, so that all positions stay."""
    return form.sub(lambda found: " " * len(found[0]), text)


def can_be_released(text: str) -> bool:
    """Tells whether a text looks personal, or is a folder whose content does."""
    return personal_at(f"{text}name" if text.endswith("/") else text) is not None


def looks_personal(value: object, released: Sequence[str] = ()) -> bool:
    """Tells whether a JSON value has such a text at any depth, also as the name of a member.

    The `released` texts do not count. One that ends with a slash also stands for the beginning of
    any path, whose rest is still judged.
    """
    pending = [value]
    while pending:
        inner = pending.pop()
        if isinstance(inner, dict):
            pending += [*inner, *inner.values()]
        elif isinstance(inner, list):
            pending += inner
        elif isinstance(inner, str) and personal_at(inner) is not None and not _is_released(inner, released):
            return True
    return False


def _is_released(text: str, released: Sequence[str]) -> bool:
    if text in released:
        return True
    # The longest first, so that the order of the releases does not matter.
    for folder in sorted((other for other in released if other.endswith("/")), key=len, reverse=True):
        text = re.sub(rf"(?<![\w.-]){re.escape(folder)}", "/", text)
    return personal_at(text) is None
