"""Shows, signs and stores the documents of a federation, for all commands that change who is who.

A root key may lie on a machine without a network. Then the command runs with --export FILE, 'nsync
charter sign FILE' signs there, and the same command runs again with --import FILE.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterable, Sequence
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, Callable, NamedTuple, Optional, TypeVar

import click

from nsync import files
from nsync.cli.inputs import forms
from nsync.cli.options import json_option, yes_option
from nsync.cli.output import FILE, as_json
from nsync.core.charter import amendments
from nsync.core.charter.charter import Instance
from nsync.core.charter.documents import CHARTER, Document, charter_body, manifest_body, plain_document
from nsync.core.charter.known_documents import KnownDocuments
from nsync.errors import ConfigError, NsyncError, TransportError
from nsync.failpoints import failpoint
from nsync.signing import SigningKey, verify

if TYPE_CHECKING:
    from sqlalchemy import Engine

JSON = json_option()
YES = yes_option()

_EXPORTED = {"known": list, "to_sign": list}

Command = TypeVar("Command", bound=Callable[..., Any])


class Signing(NamedTuple):
    """Says how the documents of one command are signed."""

    roots: tuple[str, ...] = ()
    """The files of root keys. For keys that lie elsewhere, their public halves."""
    export: Optional[Path] = None
    imported: Optional[Path] = None
    yes: bool = False

    def keys(self, default: Path) -> list[SigningKey]:
        """Returns the root keys that are here. `default` is used if none is given. Raises
        ConfigError."""
        paths = [Path(one) for one in self.roots if not is_public_half(one)] or ([default] if not self.roots else [])
        if not paths or not all(path.exists() for path in paths):
            raise ConfigError(
                f"there is no root key {paths[0] if paths else 'here'}: name its file with --root, or let another"
                " machine sign: --export FILE"
            )
        return [SigningKey.load(path) for path in paths]


def signs(command: Command) -> Command:
    """Adds the options of `Signing` to a command, which gets them as `signing`."""

    @wraps(command)
    def wrapped(*args: Any, roots: tuple[str, ...], **options: Any) -> Any:
        signing = Signing(roots, options.pop("export"), options.pop("imported"), options.pop("yes"))
        if signing.export is not None and signing.imported is not None:
            raise click.UsageError("give --export first, and --import in its place when the file is signed")
        return command(*args, signing=signing, **options)

    for option in (
        YES,
        click.option("--import", "imported", type=FILE, help="Take the signatures from FILE, which was exported."),
        click.option("--export", type=FILE, help="Write what is to be signed to FILE, for 'nsync charter sign'."),
        click.option(
            "--root",
            "roots",
            multiple=True,
            type=forms.ROOT,
            help="A root key: its file, or its public half if it is elsewhere. Default: root.key beside nsync.key.",
        ),
    ):
        wrapped = option(wrapped)
    return wrapped  # type: ignore[return-value]


def is_public_half(text: str) -> bool:
    """Tells whether a --root is the public half of a key."""
    return len(text) == 64 and all(digit in "0123456789abcdef" for digit in text)


def sign(known: KnownDocuments, made: Sequence[Document], signing: Signing, default: Path) -> list[Document]:
    """Returns the documents `made` with signatures. Shows them first, and asks. Ends the program
    after an export."""
    if not made:
        return []
    if signing.imported is not None:
        _, signed = read_export(signing.imported)
        there = {one.hash: one for one in signed if one.signatures}
        for one in made:
            if one.hash not in there:
                raise ConfigError(
                    f"{signing.imported} has no signed {amendments.title(one)} as this command makes it now; export it"
                    " again, and let 'nsync charter sign' sign it"
                )
        return [there[one.hash] for one in made]
    if signing.export is not None:
        write_export(signing.export, known, made)
        click.echo(
            f"{signing.export} is written. Where the root key is, run 'nsync charter sign {signing.export.name}', and"
            " then this command with --import in place of --export"
        )
        raise click.exceptions.Exit(0)
    keys = signing.keys(default)
    show(known, made)
    if not signing.yes:
        click.confirm("Sign this?", abort=True)
    return [_signed(one, keys) for one in made]


def show(known: KnownDocuments, made: Iterable[Document]) -> None:
    """Prints documents as a whole, and marks what they change."""
    for one in made:
        click.echo(f"{amendments.title(one)}:\n{amendments.changes(one, known)}", err=True)
        known, _ = known.with_documents([one], verify)


def _signed(document: Document, keys: Iterable[SigningKey]) -> Document:
    for key in keys:
        document = document.with_signature(key)
    return document


# ---- documents in files


def read_export(path: Path) -> tuple[KnownDocuments, list[Document]]:
    """Returns what a file of --export holds: all known documents, and those to sign. Raises
    ConfigError."""
    found = _exported(path)
    try:
        known = KnownDocuments.read(json.dumps(found["known"]), verify)
        to_sign = [plain_document(one) for one in found["to_sign"]]
        if not to_sign or not all(_fits(one, known, to_sign[0]) for one in to_sign):
            raise ConfigError("its documents do not fit together")
    except ConfigError as error:
        raise ConfigError(f"{path} was changed after --export, or is of a newer nsync: {error}") from error
    return known, to_sign


def _fits(document: Document, known: KnownDocuments, first: Document) -> bool:
    """Tells whether a document is of the federation in its file, which `first` founds if no other
    document is known. Raises ConfigError if it is malformed."""
    federation = known.federation if len(known) else first.hash
    if document.kind != CHARTER:
        return manifest_body(document).federation == federation
    body = charter_body(document)
    return body.federation == federation and body.previous in (None, *(one.hash for one in known))


def _exported(path: Path) -> dict[str, list[Any]]:
    try:
        found = json.loads(files.read_text(path))
    except (ValueError, RecursionError) as error:
        raise ConfigError(
            f"{path} cannot be read as JSON: {error}; use the file as --export wrote it, and mail it as an attachment"
        ) from error
    if not isinstance(found, dict) or {name: type(one) for name, one in found.items()} != _EXPORTED:
        raise ConfigError(f"{path} was not written by --export")
    return found


def write_export(path: Path, known: KnownDocuments, to_sign: Iterable[Document]) -> None:
    """Writes such a file. Raises ConfigError, also if it would replace a key or any other file."""
    if path.is_file() and path.stat().st_size:
        try:
            _exported(path)
        except ConfigError as error:
            raise ConfigError(f"{path} exists, and is no earlier export; name another file, or remove it") from error
    value = {"known": [one.plain() for one in known], "to_sign": [one.plain() for one in to_sign]}
    files.replace(path, f"{json.dumps(value, indent=1)}\n".encode())


# ---- documents in the database


def known_here(engine: Engine) -> KnownDocuments:
    """Returns the documents in the database of this Rucio. Raises ConfigError if it has no nsync
    tables."""
    from nsync.store import documents, migrations

    with engine.connect() as connection:
        migrations.require_current(connection)
        return documents.known(connection)


def save(engine: Engine, new: Iterable[Document]) -> KnownDocuments:
    """Adds documents to the database, and returns all. The node puts them in force and sends them
    to its peers. Raises ConfigError for a refused one."""
    from nsync.store import documents
    from nsync.store.sql.transactions import writing

    with writing(engine) as connection:
        _, refused = documents.learn(connection, new)
        if refused:
            raise ConfigError("; ".join(refused))
        known = documents.known(connection)
        failpoint("documents-before-commit")
    failpoint("documents-after-commit")
    return known


def tell(known: KnownDocuments, peers: Iterable[Instance]) -> None:
    """Sends the documents to `peers` without waiting for the node. One answer is enough, because a
    peer passes them on. Raises TransportError if nobody answers."""
    from nsync.node.config import egress_proxy
    from nsync.transport.http.client import ask_as_stranger
    from nsync.transport.protocol import messages

    body = messages.encode_documents(sorted(known.digests), [one.text() for one in known])
    answered, failures = False, []
    for peer in peers:
        try:
            asyncio.run(ask_as_stranger(peer.url, peer.tls, "documents", body, egress_proxy()))
            answered = True
        except NsyncError as error:
            failures.append(str(error))
    if failures and not answered:
        raise TransportError(f"nobody has got the new documents yet; run this again: {'; '.join(failures)}")


def print_states(known: KnownDocuments, made: Sequence[Document], json_: bool) -> None:
    """Prints which of the documents `made` count, and who has to sign the others."""
    missing = {one.document.hash: one.missing for one in known.proposals}
    if json_:
        as_json(
            [
                {
                    "document": amendments.title(one),
                    "counts": one.hash not in missing,
                    "missing": missing.get(one.hash, ()),
                }
                for one in made
            ]
        )
        return
    for one in made:
        state = f"still needs: {'; '.join(missing[one.hash])}" if one.hash in missing else "counts from now on"
        click.echo(f"{amendments.title(one)} {state}")
