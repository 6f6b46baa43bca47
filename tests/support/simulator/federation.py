"""Makes a federation with fixed keys and any number of simulated instances.

Each instance is a member of its own, and the home of the scopes below its name. In `<name>.shared`
it lets all others write (workload.opening).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from types import MappingProxyType
from typing import NamedTuple

from nsync.core.charter.charter import Charter, FederationId, Instance, InstanceKey, Organisation, Place, author_id
from nsync.core.charter.documents import Document, key_entry, new_charter, new_manifest
from nsync.core.charter.known_documents import KnownDocuments
from nsync.errors import ConfigError
from nsync.signing import SigningKey, verify

NAMES = ("atlas", "cms", "belle2", "dune", "ska", "ligo", "icecube")
SHARED = ".shared"
"""The end of the names of scopes in which all instances may write."""


class Federation(NamedTuple):
    """Holds the documents with their charter, and the keys of the instances."""

    charter: Charter
    keys: dict[str, SigningKey]
    documents: tuple[Document, ...]

    def instance(self, name: str) -> Instance:
        """Returns the instance `name`, which must exist."""
        found = self.charter.by_name(name)
        assert found is not None, name
        return found


@lru_cache
def federation(peers: int) -> Federation:
    """Returns a federation of the first `peers` names in NAMES. Raises ConfigError if there are
    fewer."""
    if not 2 <= peers <= len(NAMES):
        raise ConfigError(f"a simulation has 2 to {len(NAMES)} peers, not {peers}")
    names = NAMES[:peers]
    keys = {name: _key(index) for index, name in enumerate(names)}
    return _read(documents_of("simulated", {name: _root(index) for index, name in enumerate(names)}, keys), keys)


def documents_of(
    name: str,
    roots: Mapping[str, SigningKey],
    keys: Mapping[str, SigningKey],
    urls: Mapping[str, str] = MappingProxyType({}),
    pins: Mapping[str, Sequence[str]] = MappingProxyType({}),
) -> list[Document]:
    """Returns the charter `name` and the first manifest of each member. There is one organisation
    for each of `roots`, which is the home of the scopes below its name."""
    entries = [
        {
            "name": one,
            "roots": [root.public.hex()],
            "threshold": 1,
            "scopes": [one],
            "dois": [f"10.5072/{one.upper()}."],
        }
        for one, root in roots.items()
    ]
    charter = new_charter(name, entries)
    for root in roots.values():
        charter = charter.with_signature(root)
    federation = FederationId(charter.hash)
    made = [charter]
    for one, root in roots.items():
        url = urls.get(one, f"http://{one}.example.org")
        entry = {"name": one, "url": url, "tls": pins.get(one, []), "keys": [key_entry(federation, one, keys[one])]}
        made.append(new_manifest(federation, one, 1, [entry]).with_signature(root))
    return made


def amended(members: Federation, name: str, ends: Sequence[Place]) -> Federation:
    """Returns the federation after the next manifest of `name`. It revokes the present key at
    `ends`, and names another one."""
    index = NAMES.index(name)
    fresh = _key(index + 150)
    manifest = _manifest(members.charter.federation, name, fresh, members.keys[name], ends)
    return _read([*members.documents, manifest], {**members.keys, name: fresh})


def _read(documents: Sequence[Document], keys: dict[str, SigningKey]) -> Federation:
    known, refused = KnownDocuments().with_documents(documents, verify)
    assert not refused, refused
    return Federation(known.charter(), keys, tuple(known))


def _manifest(
    federation: FederationId, name: str, key: SigningKey, closed: SigningKey, ends: Sequence[Place]
) -> Document:
    before = {**key_entry(federation, name, closed), "ends": [[end.seq, end.hash.hex()] for end in ends]}
    entry = {"name": name, "url": f"http://{name}.example.org", "keys": [before, key_entry(federation, name, key)]}
    return new_manifest(federation, name, 2, [entry]).with_signature(_root(NAMES.index(name)))


def _key(index: int) -> SigningKey:
    return SigningKey(bytes([index + 1]) * 32)


def _root(index: int) -> SigningKey:
    return SigningKey(bytes([index + 101]) * 32)


def bare(instances: Iterable[Instance], federation: bytes = bytes(16)) -> Charter:
    """Returns a charter that was not made from documents. Each of `instances` is the only one of
    its organisation."""
    organisations = [Organisation(one.name, frozenset(), 1, (f"{one.name}.",), instances=(one,)) for one in instances]
    return Charter("test", 1, FederationId(federation), tuple(organisations))


def instance(name: str, key: bytes, url: str, *closed: InstanceKey) -> Instance:
    """Returns an instance that signs with `key`, and has signed with the `closed` ones."""
    return Instance(name, url, (*closed, InstanceKey(author_id(key), key)))
