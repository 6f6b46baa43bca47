"""Signs charters and manifests with root keys. It needs no Rucio and no database.

A root key may lie on a machine without a network. Then a procedure first exports what is to be
signed, `sign_file` signs it there, and the same procedure runs again and imports it.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Optional

from nsync.common import files
from nsync.core.charter import amendments, in_words, open_orders, requests, splits
from nsync.core.charter.documents import CHARTER, Document, charter_body, manifest_body, plain_document
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.charter.quorum import roots_of
from nsync.errors import ConfigError, NsyncError
from nsync.instance.dialogue import Dialogue
from nsync.signing import SigningKey, verify

_EXPORTED = {"known": list, "to_sign": list}


class Exported(NsyncError):
    """Ends a procedure that has written what is to be signed to a file. Its text says how to go
    on."""


class Signing(NamedTuple):
    """Says how the charters and manifests of one procedure are signed."""

    roots: tuple[str, ...] = ()
    """The files of root keys, or the public keys in hex of those that lie elsewhere."""
    export: Optional[Path] = None
    imported: Optional[Path] = None
    sign_both: bool = False
    """Allows a version of the charter that competes with one that the organisation has signed."""

    def keys(self, default: Path) -> list[SigningKey]:
        """Returns the root keys that are here. `default` is used if none is given. Raises
        ConfigError."""
        paths = [default]
        if self.roots:
            paths = [Path(root) for root in self.roots if not is_public_key(root)]
        if not paths or not all(path.exists() for path in paths):
            raise ConfigError(
                f"there is no root key {paths[0] if paths else 'here'}: name its file with --root, or let another"
                " machine sign: --export FILE"
            )
        return [SigningKey.load(path) for path in paths]

    def public_keys(self) -> list[bytes]:
        """Returns the public keys of all `roots`. Raises ConfigError."""
        return list(map(_public_key, self.roots))


def _public_key(root: str) -> bytes:
    if is_public_key(root):
        return bytes.fromhex(root)
    if not Path(root).exists():
        raise ConfigError(
            f"the root key {root} does not exist here. If it is offline, give its public key as --root, and add"
            " --export FILE; 'nsync charter keygen FILE' makes a new one"
        )
    return SigningKey.load(Path(root)).public


def is_public_key(text: str) -> bool:
    """Tells whether a root is a public key in hex, not the name of a file."""
    return len(text) == 64 and all(digit in "0123456789abcdef" for digit in text)


def sign(
    known: KnownDocuments, made: Sequence[Document], signing: Signing, default: Path, dialogue: Dialogue
) -> list[Document]:
    """Returns the documents `made` with signatures. Shows them first, and asks. `default` is the
    root key if `signing` names none. Raises Exported after an export."""
    if not made:
        return []
    if signing.imported is not None:
        _, signed = read_export(signing.imported)
        by_hash = {document.hash: document for document in signed if document.signatures}
        for document in made:
            if document.hash not in by_hash:
                raise ConfigError(
                    f"{signing.imported} has no signed {amendments.title(document)} as this command makes it now;"
                    " export it again, and let 'nsync charter sign' sign it"
                )
        return _by_present_roots(known, [by_hash[document.hash] for document in made])
    if signing.export is not None:
        # The other machine has no anchor, and must not compare with a manifest of another line.
        write_export(signing.export, filter(known.is_of_own_line, known), made)
        raise Exported(
            f"{signing.export} is written. Where the root key is, run 'nsync charter sign {signing.export.name}"
            " --root ROOT_KEY', and then this command with --import in place of --export"
        )
    keys = signing.keys(default)
    for document in made:
        _require_listed(known, document, keys)
    return _by_present_roots(known, _sign_here(known, made, keys, dialogue))


def _require_listed(known: KnownDocuments, document: Document, keys: Sequence[SigningKey]) -> None:
    """Raises ConfigError if nodes would drop the signatures of `keys` from a charter, as they do
    with a root key that was replaced."""
    if document.kind != CHARTER or not len(known):
        return
    listed_roots = roots_of([*known.charter().organisations, *charter_body(document).organisations])
    if listed_roots.isdisjoint(key.public for key in keys):
        raise ConfigError(
            f"nothing is signed: {keys[0].public.hex()} is not a root key of a member, and may have been replaced."
            " 'nsync charter show' lists the root keys; name the file of yours with --root"
        )


def check_competing(
    known: KnownDocuments, made: Iterable[Document], organisation: str, signing: Signing, dialogue: Dialogue
) -> None:
    """Warns of the proposals that compete with a charter among `made`. Raises ConfigError if
    `organisation` has signed one of them, and a second signature could split the federation.

    The operator can overrule that, since votes may be so divided that no proposal gets a majority.
    """
    for document in made:
        if _has_signed_before(known, document, organisation):  # the command is only repeated
            continue
        for competitor in splits.competing(known, document):
            if _gives_way(known, competitor, document):
                continue
            signed_by = requests.signers(known, competitor.signatures)
            concerned = ", ".join(sorted(amendments.changed_in(competitor, known))) or "another change"
            text = f"{' and '.join(signed_by)} signed another {amendments.title(competitor)}, for {concerned}"
            can_split = splits.changes_members(known, document) or splits.changes_members(known, competitor)
            if organisation not in signed_by or not can_split:
                dialogue.warn(f"{text}. Only one can stay in effect; agree with the members on which comes first")
            elif signing.sign_both:
                dialogue.warn(f"{text}. Nobody may sign that other version any more, or the federation SPLITS")
            else:
                raise ConfigError(
                    f"nothing is signed: {text}. If both got a majority, the federation would split. Wait until that "
                    "other version is in effect, and run this again. If it is abandoned, agree with all members that "
                    "nobody signs it any more, and add --sign-both"
                )


def _gives_way(known: KnownDocuments, competitor: Document, document: Document) -> bool:
    """Tells whether `competitor` is a redaction that has ended, that `document` replaces, or that
    loses against it at every node and is then approved again (R5.10)."""
    order, own = known.new_order(competitor), known.new_order(document)
    if order is None or splits.changes_members(known, competitor):
        return False
    if own is None:
        return document.hash < competitor.hash
    return order not in open_orders.waiting(known) or (own.home == order.home and own.number > order.number)


def _has_signed_before(known: KnownDocuments, document: Document, organisation: str) -> bool:
    """Tells whether the same document is stored with a signature of `organisation`."""
    for stored in known:
        if stored.hash == document.hash:
            return organisation in requests.signers(known, stored.signatures)
    return False


def _by_present_roots(known: KnownDocuments, signed: list[Document]) -> list[Document]:
    """Raises ConfigError if a manifest is signed by no root key that its organisation has now. With
    a replaced one it would be stored, and neither list nor revoke anything."""
    for document in signed:
        member = None if document.kind == CHARTER else known.member(document.body["organisation"])
        if member is not None and member.roots.isdisjoint(document.signatures):
            roots = ", ".join(sorted(root.hex() for root in member.roots))
            raise ConfigError(
                f"{amendments.title(document)}: no authorised root key has signed it. The root keys of {member.name}"
                f" are {roots}; name the file of one with --root"
            )
    return signed


def sign_file(path: Path, roots: Iterable[Path], dialogue: Dialogue) -> None:
    """Signs what was exported to `path` with the root keys in the files `roots`."""
    known, made = read_export(path)
    charters = [charter_body(document) for document in (*known, *made) if document.kind == CHARTER]
    members = [organisation for charter in charters for organisation in charter.organisations]
    # The roots of an organisation that asks to join are in its request, and in no charter yet.
    authors = {manifest_body(document).organisation for document in made if document.kind != CHARTER}
    is_joining = not authors <= {member.name for member in members}
    keys = {root: SigningKey.load(root) for root in roots}
    for root, key in keys.items():
        if not is_joining and key.public not in roots_of(members):
            raise ConfigError(
                f"nothing is signed: no charter in {path} lists {root} as a root key; name another --root"
            )
    write_export(path, known, _sign_here(known, made, list(keys.values()), dialogue))


def _sign_here(
    known: KnownDocuments, made: Sequence[Document], keys: Sequence[SigningKey], dialogue: Dialogue
) -> list[Document]:
    """Says in words all that the documents hold or change, and signs them if the operator agrees.
    Every signature of a root key under a charter is made here."""
    for document in made:  # first, so that the words stand beside the question
        dialogue.detail(f"{amendments.title(document)}:\n{json.dumps(document.body, indent=1, sort_keys=True)}")
    for document in made:
        if document.kind != CHARTER:
            before = known.manifest(document.body["organisation"]) if len(known) else None
            dialogue.note("\n".join(in_words.manifest(before, document)))
        known, _ = known.with_documents([document], verify)
        if document.kind == CHARTER and document.body["version"] == 1:
            dialogue.note("\n".join(in_words.founding(document)))
    for document in made:  # last, since a vote concerns all members
        if document.kind == CHARTER and document.body["version"] > 1:
            dialogue.note("\n".join(_vote(known, document, [key.public for key in keys])))
    dialogue.confirm("Sign this?")
    return [_signed(document, keys) for document in made]


def _vote(known: KnownDocuments, charter: Document, own_roots: Sequence[bytes]) -> Iterator[str]:
    """Describes a later version of the charter, and lists the root keys that it begins to trust."""
    yield f"You vote for {amendments.title(charter)}, id {charter.hash.hex()}:"
    yield from (f"  {line}" for line in requests.describe(known, charter, own_roots))
    before = charter_body(known.document(bytes.fromhex(charter.body["previous"])))
    for member in charter_body(charter).organisations:
        old = before.organisation(member.name)
        if new_roots := member.roots.difference(own_roots, old.roots if old else ()):
            yield f"Before you sign, compare with {member.name} over another channel, such as the telephone:"
            yield from (f"  root key: {root.hex()}" for root in sorted(new_roots))


def _signed(document: Document, keys: Iterable[SigningKey]) -> Document:
    for key in keys:
        document = document.with_signature(key)
    return document


# ---- documents in files


def read_export(path: Path) -> tuple[KnownDocuments, list[Document]]:
    """Returns what a file of --export holds: all known documents, and those to sign. Raises
    ConfigError."""
    content = _exported(path)
    try:
        known = KnownDocuments.read(json.dumps(content["known"]), verify)
        to_sign = [plain_document(document) for document in content["to_sign"]]
        if not to_sign or not all(_fits(document, known, to_sign[0]) for document in to_sign):
            raise ConfigError("its charters and manifests do not fit together")
    except ConfigError as error:
        raise ConfigError(f"{path} was changed after --export, or comes from a newer nsync: {error}") from error
    return known, to_sign


def _fits(document: Document, known: KnownDocuments, first: Document) -> bool:
    """Tells whether a document is of the federation in its file, which `first` founds if no other
    document is known. Raises ConfigError if it is malformed."""
    federation = known.federation if len(known) else first.hash
    if document.kind != CHARTER:
        return manifest_body(document).federation == federation
    body = charter_body(document)
    return body.federation == federation and body.previous in (None, *(document.hash for document in known))


def _exported(path: Path) -> dict[str, list[Any]]:
    """Returns the JSON in a file of --export. Raises ConfigError if it is any other file."""
    try:
        content = json.loads(files.read_text(path))
    except (ValueError, RecursionError) as error:
        raise ConfigError(
            f"{path} cannot be read as JSON: {error}; use the file as --export wrote it, and mail it as an attachment"
        ) from error
    if not isinstance(content, dict) or {name: type(value) for name, value in content.items()} != _EXPORTED:
        raise ConfigError(f"{path} was not written by --export")
    return content


def write_export(path: Path, known: Iterable[Document], to_sign: Iterable[Document]) -> None:
    """Writes the file of --export. Raises ConfigError, also if it would replace a key or any other
    file."""
    if path.is_file() and path.stat().st_size:
        try:
            _exported(path)
        except ConfigError as error:
            raise ConfigError(
                f"{path} exists, and is not an earlier export; name another file, or remove it"
            ) from error
    value = {"known": [document.plain() for document in known], "to_sign": [document.plain() for document in to_sign]}
    files.replace(path, f"{json.dumps(value, indent=1)}\n".encode())
