"""Makes logs to apply: signed frames of several authors. They are written to a file at once, so no
run has all of them in memory.

Each author publishes file DIDs, with identity, attachment and replica in one op. A scope, an RSE or
a dataset has an op of its own before the first file that needs it. The authors publish changesets
in turn, and each one has seen the one before.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path

from tests.support.simulator.federation import bare, instance

from benchmarks.names import File, files
from nsync.core.charter.charter import Charter
from nsync.core.log.segment import EMPTY, Dep, Tip, build_changeset
from nsync.core.namespace.keys import (
    DATASET,
    FILE,
    PROTOCOLS,
    Attachment,
    Attribute,
    Did,
    Identity,
    Protocol,
    Replica,
    Rse,
    Scope,
)
from nsync.core.namespace.ops import Assert, encode_op
from nsync.crdt.clock import Stamp, next_stamp
from nsync.signing import SigningKey

AUTHORS = ("atlas", "cms", "belle2", "ska")
CHANGESET_OPS = 1 << 14
BATCH_BYTES = 4 << 20
"""Limits the bytes of frames that are passed on together, as the transport does it."""
EPOCH_MS = 1_750_000_000_000

LENGTH = struct.Struct(">I")
_KEYS = {name: SigningKey(bytes([number + 1]) * 32) for number, name in enumerate(AUTHORS)}


def _charter() -> Charter:
    instances = [instance(name, key.public, f"http://{name}.example.org") for name, key in _KEYS.items()]
    return bare(instances)


CHARTER = _charter()


class Author:
    """Signs the changesets of one author, and knows where its log ends."""

    def __init__(self, name: str) -> None:
        instance = CHARTER.by_name(name)
        assert instance is not None
        self.name, self.id, self.tip = name, instance.author, EMPTY
        self.rse = Rse(name, "DISK")

    def sign(self, ops: Sequence[bytes], seen: Sequence[Author], stamp: Stamp) -> list[bytes]:
        """Returns the frames of a changeset that has seen the ends of the logs of `seen`."""
        built = list(
            build_changeset(
                ops,
                federation=CHARTER.federation,
                author=self.id,
                tip=self.tip,
                stamp=stamp,
                deps=[Dep(other.id, other.tip.seq, other.tip.hash) for other in seen if other.tip.seq],
                sign=_KEYS[self.name].sign,
            )
        )
        last = built[-1]
        self.tip = Tip(last.header.last, last.hash, last.header.stamp, 0)
        return [segment.frame for segment in built]


class Federation:
    """Holds authors that continue what they have published before."""

    def __init__(self) -> None:
        self.authors = [Author(name) for name in AUTHORS]
        self._last: list[Author] = []
        self._stamp = Stamp(EPOCH_MS, 0)

    def publish(self, n: int, path: Path) -> None:
        """Writes `n` ops about new things to a file. Each author contributes its share."""
        sources = [(author, _ops_of(author, 1100 + index)) for index, author in enumerate(self.authors)]
        with path.open("wb") as file:
            for author, ops in _rounds(sources, n):
                self._stamp = next_stamp(EPOCH_MS, [self._stamp, *(a.tip.stamp for a in self.authors)])
                for frame in author.sign(ops, [a for a in self._last if a is not author], self._stamp):
                    file.write(LENGTH.pack(len(frame)) + frame)
                self._last = [author]


def _rounds(sources: Sequence[tuple[Author, Iterator[bytes]]], n: int) -> Iterator[tuple[Author, list[bytes]]]:
    while n > 0:
        for author, source in sources:
            ops = list(islice(source, min(n, CHANGESET_OPS)))
            n -= len(ops)
            if ops:
                yield author, ops


def _ops_of(author: Author, seed: int) -> Iterator[bytes]:
    protocol = Protocol("root", f"eos.{author.name}.example.org", 1094, "/eos/opendata/", "gfal", 1, 1, 1)
    yield encode_op([Assert(author.rse, True), Assert(Attribute(author.rse, PROTOCOLS), (protocol,))])
    scopes: set[str] = set()
    dataset = None
    for file in files(seed):
        file = file._replace(scope=f"{author.name}.{file.scope}")
        if file.scope not in scopes:
            scopes.add(file.scope)
            yield encode_op([Assert(Scope(file.scope), True)])
        if file.dataset != dataset:
            dataset = file.dataset
            yield encode_op([Assert(Did(file.scope, dataset), Identity(DATASET))])
        yield encode_op(file_statements(file, author.rse))


def file_statements(file: File, rse: Rse) -> list[Assert]:
    """Returns the statements about a file: its identity, its first attachment and its first
    replica."""
    did = Did(file.scope, file.name)
    return [
        Assert(did, Identity(FILE, file.size, file.adler32, file.md5)),
        Assert(Attachment(Did(file.scope, file.dataset), did), True),
        Assert(Replica(did, rse), file.path),
    ]


def frames(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        while length := file.read(LENGTH.size):
            yield file.read(LENGTH.unpack(length)[0])


def batches(path: Path, bytes_max: int = BATCH_BYTES) -> Iterator[list[bytes]]:
    """Yields lists of frames with at most `bytes_max` bytes, but at least one frame each."""
    batch: list[bytes] = []
    size = 0
    for frame in frames(path):
        if batch and size + len(frame) > bytes_max:
            yield batch
            batch, size = [], 0
        batch.append(frame)
        size += len(frame)
    if batch:
        yield batch
