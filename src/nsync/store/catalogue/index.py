"""Defines the index from keys to ops. All statements about one DID, RSE or scope, and about what is
indexed under it, are stored together.

An op is listed under (node, key) for each of its statements. `node` is a hash of the statement's
anchor (namespace.keys.anchor_of). Its last bits name one of four kinds:

    ITSELF       the fact and its attributes
    LINK         attachments, constituents and replicas that are indexed under it
    OTHER_END    those links whose other end it is
    RUNS         the runs about a block of packed files, which is the anchor (`run_index`)

`key` tells the statements of one kind apart. It is 0 for the fact itself and for OTHER_END, so the
links at one node are listed in the order in which they came. A sheet has one row under each
OTHER_END, and there `key` says how many ops follow the first one.

The hashes have 61 bits, and each database has a secret of its own for them. So nobody can choose
names with the same hash. Whoever finds an op must still check that it has a statement about the
key.

Statements are stored only in the log. A table of slots would be faster to read, but slower to
update, and would duplicate the log. Several ops compressed into one row would save disk, but sheets
do that for new files.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Any, NamedTuple

from sqlalchemy import Connection

from nsync.core.catalogue.opendata import UniqueName, claimed_name
from nsync.core.namespace import codec, fields
from nsync.core.namespace.keys import key_bytes
from nsync.core.namespace.sheets import Sheet
from nsync.store.sql import named_values

ITSELF, OTHER_END, LINK, RUNS = range(4)
_KIND_BITS = 2

INDEX_COLUMNS = ("node", "key", "branch", "seq")

CACHED_NODES_MAX = 1 << 16
"""How many names are cached with their hashes. Each file names its dataset and its RSE, so these
are needed again and again."""
NODES_BYTES_MAX = 8 << 20
"""How many bytes these names may have together. They take about 15 MB of memory for usual
names, and 60 MB for the worst ones, with four bytes a character."""
CACHED_DATABASES_MAX = 8
"""For how many databases the hashes are cached between transactions. A node has one database."""


class IndexKey(NamedTuple):
    """Names a key of the index, under which ops are listed."""

    node: int
    key: int


class NameHashes:
    """Computes the hashes of names, with the secret of one database."""

    def __init__(self, secret: bytes) -> None:
        self._secret = secret
        self._hashes: dict[Any, int] = {}
        self._bytes = 0

    def node(self, anchor: Any, kind: int = ITSELF) -> int:
        """Returns the node of `anchor`, which is a wire key or the bytes of a name."""
        node = self._hashes.get(anchor)
        if node is None:
            raw = anchor if type(anchor) is bytes else key_bytes(anchor)
            if len(self._hashes) >= CACHED_NODES_MAX or self._bytes + len(raw) > NODES_BYTES_MAX:
                self._hashes.clear()
                self._bytes = 0
            self._bytes += len(raw)
            digest = hashlib.blake2b(raw, digest_size=8, key=self._secret).digest()
            node = self._hashes[anchor] = int.from_bytes(digest, "big") >> 1 + _KIND_BITS << _KIND_BITS
        return node | kind

    def of_files(self, scope: str, names: Iterable[str]) -> list[int]:
        """Returns the node of each of many files, and caches none."""
        start = hashlib.blake2b(key_bytes((fields.DID, scope, ""))[:-1], digest_size=8, key=self._secret)
        nodes = []
        for name in names:
            (state := start.copy()).update(codec.pack(name))
            nodes.append(int.from_bytes(state.digest(), "big") >> 1 + _KIND_BITS << _KIND_BITS)
        return nodes

    def about(self, key: Any) -> IndexKey:
        """Returns the index key of the statements about `key`."""
        tag = key[0]
        if tag == fields.ATTACHMENT:
            return IndexKey(self.node((fields.DID, key[3], key[4]), LINK), self.node((fields.DID, key[1], key[2])))
        if tag == fields.REPLICA:
            return IndexKey(self.node((fields.DID, key[1], key[2]), LINK), self.node((fields.RSE, key[3], key[4])))
        if tag == fields.CONSTITUENT:
            return IndexKey(
                self.node((fields.DID, key[3], key[4]), LINK), self.node((fields.DID, key[1], key[2]), LINK)
            )
        if tag == fields.ATTRIBUTE:
            fact = self.about(key[2:])
            return IndexKey(fact.node, fact.key ^ self.node(key[1].encode()))
        return IndexKey(self.node(key), 0)

    def of_statement(self, key: Any, value: Any) -> Iterator[IndexKey]:
        """Returns all index keys under which a statement is listed. `value` is None for a
        Retract."""
        yield self.about(key)
        tag = key[0]
        if tag == fields.ATTACHMENT or tag == fields.CONSTITUENT:
            yield IndexKey(self.node((fields.DID, key[1], key[2]), OTHER_END), 0)
        elif tag == fields.REPLICA:
            yield IndexKey(self.node((fields.RSE, key[3], key[4]), OTHER_END), 0)
        elif value is not None and (name := claimed_name(key, value)) is not None:
            yield IndexKey(self.node(name_node(name), OTHER_END), 0)


class IndexRows:
    """Collects the index rows for ops of one branch. It does the same as `NameHashes.of_statement`,
    but faster for many ops."""

    def __init__(self, hashes: NameHashes, branch: int) -> None:
        self._hashes = hashes
        self._branch = branch
        self.rows: list[tuple[int, int, int, int]] = []

    def add(self, seq: int, values: Mapping[Any, Any]) -> None:
        """Adds the rows of an op. `values` maps each wire key to its value; None for a Retract."""
        rows, branch, node = self.rows, self._branch, self._hashes.node
        other_ends = set()
        for key, value in values.items():
            tag = key[0]
            if tag == fields.DID:
                rows.append((node(key), 0, branch, seq))
            elif tag == fields.ATTACHMENT:
                parent = node((fields.DID, key[1], key[2]))
                rows.append((node((fields.DID, key[3], key[4])) | LINK, parent, branch, seq))
                other_ends.add(parent)
            elif tag == fields.REPLICA:
                rse = node((fields.RSE, key[3], key[4]))
                rows.append((node((fields.DID, key[1], key[2])) | LINK, rse, branch, seq))
                other_ends.add(rse)
            else:
                about, *at_other_ends = self._hashes.of_statement(key, value)
                rows.append((*about, branch, seq))
                other_ends.update(index_key.node & ~OTHER_END for index_key in at_other_ends)
        # An op has one row under each parent or RSE, however many links to it it states.
        rows += [(end | OTHER_END, 0, branch, seq) for end in other_ends]

    def add_ends(self, first: int, sheet: Sheet) -> None:
        """Adds the rows of a sheet whose first op is at `first`, under its parents and RSEs."""
        ends: set[Any] = {(fields.DID, parent.scope, parent.name) for parent in sheet.parents}
        ends |= {(fields.RSE, location.instance, location.rse) for location in sheet.locations}
        self.rows += [(self._hashes.node(end, OTHER_END), len(sheet.names) - 1, self._branch, first) for end in ends]


def name_node(name: UniqueName) -> bytes:
    """Returns the anchor under which the DIDs are listed that claim one DOI or record id (R6.6)."""
    return f"{name[0]}:{name[1]}".encode()


NO_HASHES = NameHashes(bytes(16))
"""Stands for the hashes of a database whose index is empty. Any secret finds nothing there."""


def name_hashes(connection: Connection) -> NameHashes:
    """Returns the hashes of this database, or NO_HASHES. Writes nothing."""
    secret = named_values.read(connection, "index")
    return NO_HASHES if secret is None else _cached_hashes(secret)


def create_name_hashes(connection: Connection) -> NameHashes:
    """Creates the secret of the hashes, unless there is one. Call it before the first row of the
    index is written."""
    if name_hashes(connection) is NO_HASHES:
        named_values.write(connection, "index", secrets.token_bytes(16))
    return name_hashes(connection)


@lru_cache(maxsize=CACHED_DATABASES_MAX)
def _cached_hashes(secret: bytes) -> NameHashes:
    return NameHashes(secret)
