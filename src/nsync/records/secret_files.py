"""Recognises secrets by their names and by their content, and hidden files that are harmless
(docs/reference/client.md#what-an-upload-refuses)."""

from __future__ import annotations

import json
import re
from collections.abc import Collection
from typing import NamedTuple, Optional

CONTENT_BYTES_MAX = 64 << 10
"""Limits the files whose content is searched. A proxy with its certificates has some 10 kB."""

_NAMES = {
    "version control": r"\.(git|hg|svn|bzr)",
    "credentials": (
        r"\.env(\.(?!(example|sample|template|dist)$).+)?|\.envrc|[._]?netrc|\.(ssh|aws|azure|kube|gnupg|globus)"
        r"|\.(pgpass|my\.cnf|htpasswd|git-credentials|pypirc|s3cfg|boto|dockercfg|vault-token)|pgpass\.conf|rclone\.conf"
        r"|kubeconfig|(application_default_)?credentials\.json|client_secret.*\.json|.*\.(keytab|kdbx)"
        r"|passwords?(\.(txt|csv))?"
    ),
    "private key": r"id_(rsa|dsa|ecdsa|ed25519)(_sk)?|(user|host)key\.pem|.*\.(p12|pfx|ppk|jks)",
    "key of nsync": r"(nsync|root)\.key",
    "database of nsync": r"nsync\.db(-.+)?",
    "grid proxy": r"x509up_u[0-9]+",
    "token": r"(bt|vt)_u[0-9]+(-.+)?|krb5cc_.+|auth_token_for_.+",
}
_SECRET_NAME = re.compile("|".join(f"(?P<{kind.replace(' ', '_')}>{names})" for kind, names in _NAMES.items()))
_BESIDE_THE_KEY = ("nsync.db", "tls.key", "tls.pem", "charter.json")
_COPY = re.compile(r"^#|(#|~|[._-](bak|backup|old|orig|save|copy|rpmsave|rpmnew|dpkg-old|[0-9-]{8,}))$")

_HARMLESS = re.compile(
    r"\.(zarray|zattrs|zgroup|zmetadata|ncz(arr|array|attrs?|group)|.+\.crc|hoodie(_partition_metadata)?"
    r"|(bids|dvc)ignore|datalad|noannex"
    r"|git(ignore|attributes|modules|keep|hub|lab|lab-ci\.yml|-blame-ignore-revs|_archival\.txt)|hgignore|keep|mailmap"
    r"|(docker|prettier|helm|rbuild)ignore|editorconfig|clang-(format|tidy)|flake8|pylintrc|coveragerc|importlinter"
    r"|python-version|nojekyll|ci|circleci|binder|devcontainer|zenodo\.json|env\.(example|sample|template|dist)"
    r"|(pre-commit-config|readthedocs|travis|codecov|yamllint|markdownlint)\.ya?ml|ruff\.toml|rootrc)"
)
"""Matches the hidden names of data formats, and those that projects publish with their code."""


class _Content(NamedTuple):
    """Describes a kind of secret by its text."""

    kind: str
    text: str
    names: str = ".*"
    """The names of the files that are searched."""
    word: str = ""
    """A part of the text. It is found much faster, which counts with 100 000 small files."""


_BEGIN = r"-----BEGIN [A-Z0-9 ]*PRIVATE KEY( BLOCK)?-----"
_SETTINGS = (
    r".*\.(cfg|env|ini|conf(ig)?|cnf|toml|ya?ml|json|properties|c?sh)([^a-z].*)?|\.?(credentials|secrets?)(\.txt)?"
)
"""Matches the names of files with settings, also with a further ending as in `rucio.cfg.txt`."""
_LOGIN = r"""(?imx)
    (^|[{,]) [ \t]* (export[ ])? ["']? [\w.-]*
    ( (password|passwd|secret|(api|access|secret)_?key) ["']? [ \t]* [=:] [ \t]* ["']?
    | token ["']? [ \t]* [=:] [ \t]* ["']? (?=[\w.+/=~-]{16})    # not the words of a tokenizer
    )
    (?! (true|false|yes|no|none|null)\b ) [^\s"'`$<{\[/]
    | :// [^\s/:@]+ : [^\s/@$<{] [^\s/@]* @
"""
"""Matches a password in an option or a URL, but no switch, variable, placeholder or path."""
_DER_KEY = re.compile(rb"\x30(\x82..|\x81.|.)\x02\x01[\x00\x01][\x02\x04\x30]", re.DOTALL)
"""Matches the start of a private key of PKCS 1, PKCS 8 or SEC 1."""
_CONTENTS = (
    # A key on lines of its own or within a string, but no code that only names the header.
    _Content("private key", rf"(?m)^[ \t]*{_BEGIN}|{_BEGIN}(\s|\\[nr])+[A-Za-z0-9+/]{{20}}", word="PRIVATE KEY"),
    # Such a key can have any name, and only the name tells it from a checksum.
    _Content("key of nsync", r"\A\s*[0-9a-fA-F]{64}\s*\Z", names=r"(?!.*(sha-?[23]|sum|hash|digest|blake)).*"),
    _Content("token", r"\A\s*eyJ[\w-]+\.eyJ[\w-]+\.[\w-]+\s*\Z"),
    _Content("token", r"\A\s*[^\s,;]{20,}\s*\Z", names=r"(.*[._-])?tok(en)?([._-].*)?"),
    # Rucio's own: the account, the identity, the application and a UUID.
    _Content("token", r"\A[\w.]{1,25}-[^\n]{1,255}-\w+-[0-9a-f]{32}\s*\Z"),
    # Those that their makers have marked: GitHub, GitLab, AWS and age.
    *(_Content("token", rf"\b{mark}\w{{30}}", word=mark) for mark in ("ghp_", "gho_", "github_pat_")),
    _Content("token", r"\bglpat-[\w-]{20}", word="glpat-"),
    _Content("credentials", r"\bAKIA[A-Z0-9]{16}\b", word="AKIA"),
    _Content("private key", r"AGE-SECRET-KEY-1[A-Z0-9]{20}", word="AGE-SECRET-KEY-"),
    _Content("credentials", r"aws_secret_access_key[ \t]*=[ \t]*[\w/+]{20}", word="aws_secret"),
    _Content("credentials", _LOGIN, names=_SETTINGS),
    _Content("credentials", r"(?i)_auth(token)?[ \t]*=[ \t]*[^\s$]|\"auths\"\s*:", names=r"\.npmrc|config\.json"),
)


def by_name(name: str) -> Optional[str]:
    """Returns the kind of secret that a file or folder of this name nearly always is."""
    found = _SECRET_NAME.fullmatch(_original(name))
    return None if found is None else str(found.lastgroup).replace("_", " ")


def by_content(name: str, content: bytes) -> Optional[str]:
    """Returns the kind of secret that a small file holds."""
    name, text = _original(name), content.decode(json.detect_encoding(content), "replace")
    if name.endswith((".key", ".der", ".pk8")) and _DER_KEY.match(content):
        return "private key"
    for secret in _CONTENTS:
        if secret.word in text and re.fullmatch(secret.names, name, re.DOTALL) and re.search(secret.text, text):
            return secret.kind
    return None


def by_children(names: Collection[str]) -> Optional[str]:
    """Returns the kind of secret that a folder with these entries is."""
    is_state = "nsync.key" in names and any(name in names for name in _BESIDE_THE_KEY)
    return "state folder of nsync" if is_state else None


def is_hidden(name: str) -> bool:
    """Tells whether a name is hidden, and not known to be harmless."""
    return name.startswith(".") and name not in (".", "..") and not _HARMLESS.fullmatch(name.lower())


def _original(name: str) -> str:
    """Returns the name in lower case, without the marks of a copy."""
    return _COPY.sub("", name.lower())
