"""Keeps a copy of the federation's documents and of the anchor beside the key.

A restored database may be older than the key, than a revocation, and than the anchor. With an old
anchor it would trust root keys that are no majority any more.
"""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from pathlib import Path

from sqlalchemy import Engine

from nsync.common import files
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.charter.lines import Anchor
from nsync.errors import ConfigError
from nsync.signing import verify
from nsync.store import documents
from nsync.store.sql.transactions import writing

LOG = logging.getLogger(__name__)


def documents_file(key_file: Path) -> Path:
    """Returns the path of the copied documents."""
    return key_file.with_name(f"{key_file.name}.documents")


def anchor_file(key_file: Path) -> Path:
    """Returns the path of the copied anchor."""
    return key_file.with_name(f"{key_file.name}.anchor")


def save(known: KnownDocuments, key_file: Path) -> None:
    """Writes both files. Logs a warning if they are out of date and cannot be written."""
    if known.anchor is None:
        return
    try:
        _write(documents_file(key_file), known.text(), key_file)  # first, since the anchor names one of them
        _write(anchor_file(key_file), known.anchor.text(), key_file)
    except (OSError, ConfigError) as error:
        LOG.warning(
            "the newest charter could not be copied into the folder of the key: %s. So if you ever restore this "
            "database, run 'nsync join' with a new invitation before you start the node",
            error,
        )


def _write(path: Path, text: str, key_file: Path) -> None:
    is_new = not path.exists()
    if is_new or path.read_bytes() != text.encode():
        files.replace(path, text.encode())
    if is_new:
        with suppress(OSError):  # root may run a command, and the node must be able to write the file later
            os.chown(path, key_file.stat().st_uid, key_file.stat().st_gid)


def read(key_file: Path) -> KnownDocuments:
    """Returns the copied documents, of whichever federation they are."""
    return _copied(KnownDocuments(), documents_file(key_file))


def discard(key_file: Path) -> None:
    """Deletes both files, so that empty tables do not get them. Logs a warning if it cannot."""
    try:
        anchor_file(key_file).unlink(missing_ok=True)  # first, since it names one of the documents
        documents_file(key_file).unlink(missing_ok=True)
    except OSError as error:
        LOG.warning("the charter of the earlier federation cannot be deleted: %s. Delete that file yourself", error)


def restore(engine: Engine, key_file: Path) -> None:
    """Gives a database what only the files have. Raises ConfigError."""
    with engine.connect() as connection:
        stored = documents.known(connection)
    complete = merged(stored, key_file)
    if (complete.digest, complete.anchor) != (stored.digest, stored.anchor):
        with writing(engine) as connection:
            documents.store(connection, merged(documents.known(connection), key_file))
        LOG.warning(
            "this database was older than the charter and manifests beside %s, and was updated from them", key_file
        )


def merged(stored: KnownDocuments, key_file: Path) -> KnownDocuments:
    """Returns the documents of a database together with those in the files, under the right anchor.
    Files of another federation are ignored. Raises ConfigError if the anchor cannot be used."""
    path = anchor_file(key_file)
    try:
        saved = Anchor.read(files.read_text(path)) if path.exists() else None  # first: `save` may be running
        copied = _copied(stored, documents_file(key_file))
        if len(stored) and len(copied) and stored.federation != copied.federation:
            return stored
        combined, _ = stored.with_documents(copied, verify)
        if saved is None:
            return combined
        if saved.version not in combined.lines.versions:
            raise ConfigError(f"neither the database nor {documents_file(key_file)} has the charter that it names")
    except ConfigError as error:
        raise ConfigError(
            f"{path} cannot be used: {error}. Remove it. If the database was restored, then run 'nsync join' with a new"
            " invitation before you start the node"
        ) from error
    if stored.anchor is None:
        return combined.anchored(saved)
    saved = saved._replace(organisation=stored.anchor.organisation or saved.organisation)
    return combined.anchored(combined.lines.restored(stored.anchor, saved))


def _copied(stored: KnownDocuments, path: Path) -> KnownDocuments:
    try:
        text = files.read_text(path) if path.exists() else "[]"
        return stored if text == stored.text() else KnownDocuments.read(text, verify)
    except ConfigError as error:
        LOG.warning("%s is ignored, and the node rewrites it: %s", path, error)
        return KnownDocuments()
