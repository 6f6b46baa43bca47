"""Finds the keys in the directory of a program that is a member, and signs with its root key.

The directory has the files of a node: `nsync.key`, `root.key`, `tls.pem` and `tls.key`.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from sqlalchemy import Connection

from nsync.common.files import take_place
from nsync.core.charter.charter import Charter, author_id
from nsync.core.charter.documents import Document
from nsync.errors import ConfigError
from nsync.federation.instance_files import InstanceFiles
from nsync.federation.signing import Signing, sign
from nsync.instance.dialogue import Dialogue
from nsync.signing import SigningKey
from nsync.store import documents as stored


def files_in(directory: Path) -> InstanceFiles:
    """Returns the files of a member without a rucio.cfg."""
    return InstanceFiles(directory / "rucio.cfg", directory / "nsync.key")


def newest_key(charter: Charter, files: InstanceFiles) -> SigningKey:
    """Returns the key to sign with. A new one takes the place of the old once it is listed."""
    fresh = with_next_key(files).key
    if fresh.exists() and charter.by_author(author_id(SigningKey.load(fresh).public)) is not None:
        take_place(fresh, files.key)
    return SigningKey.load(files.key)


def with_next_key(files: InstanceFiles) -> InstanceFiles:
    """Returns the same files, with the path at which a new key waits until a manifest lists it."""
    return files._replace(key=files.key.with_name(f"{files.key.name}.new"))


def sign_and_store(connection: Connection, files: InstanceFiles, made: Sequence[Document]) -> None:
    """Signs documents with the root key, and stores them. Raises ConfigError."""
    if not files.root.exists():
        raise ConfigError(f"nothing is signed: the root key {files.root} is missing; put it back from your backup")
    signed = sign(stored.known(connection), made, Signing(), files.root, Dialogue())
    _, refused = stored.learn(connection, signed)
    if refused:
        raise ConfigError("; ".join(refused))
