"""Reads and writes the documents that say who is who, as JSON that root keys sign (R5.1,
docs/developer/charter.md).

    charter    the organisations of the federation, with their root keys and prefixes; version n+1
               names version n
    manifest   the instances of one organisation, their addresses, and the keys that they sign with

This module checks the form of a document, and what a version of the charter may change. Each
mistake raises a ConfigError that names it. `core.charter.known_documents` tells which documents are
valid together.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple, Optional, Protocol

from nsync.core.charter import redactions
from nsync.core.charter.charter import (
    ID_BYTES,
    FederationId,
    Instance,
    InstanceKey,
    Organisation,
    Place,
    Verify,
    author_id,
)
from nsync.errors import ConfigError

CHARTER, MANIFEST = "charter", "manifest"
FORMAT = 1
KEY_BYTES = 32
DOCUMENT_BYTES_MAX = 1 << 20
ORGANISATIONS_MAX = 1000
"""How many organisations a charter may name."""
INSTANCES_MAX = 64
"""How many instances one organisation may have."""
KEYS_MAX = 1000
"""How many keys a manifest may name: all that the instances of the organisation ever signed
with."""
ORGANISATION_NAME = re.compile(r"[a-z][a-z0-9]*")
INSTANCE_NAME = re.compile(r"[a-z][a-z0-9]*(?:-[a-z0-9]+)*")
"""The form of an instance's name. Accounts (`nsync-<name>`, at most 25 characters) and RSE
prefixes (`<NAME>_`) are made of it."""
_RUCIO_URL = re.compile(r"https?://[A-Za-z0-9.:\[\]-]{1,255}(?:/[A-Za-z0-9._~-]{1,64}){0,8}")
"""The form of a Rucio server's address. Clients write it into configuration files and
shells."""
NAME_LENGTH_MAX = 19
PIN_BYTES = 32
PINS_MAX = 8
"""How many TLS pins one instance may have: for the key in use, the next one, and some more for
several proxies."""


class KeyHolder(Protocol):
    """Signs with a key: an `nsync.signing.SigningKey`, or another object that holds a key."""

    @property
    def public(self) -> bytes:
        """Returns the public key."""
        ...

    def sign(self, purpose: str, message: bytes) -> bytes:
        """Returns the signature of `message` for `purpose`."""
        ...


@dataclass(frozen=True, eq=False)
class Document:
    """Holds a document with the signatures that it has so far. Two documents with an equal `hash`
    are the same, perhaps with other signatures."""

    kind: str
    """CHARTER or MANIFEST."""
    body: Mapping[str, Any]
    """What the root keys sign."""
    signatures: Mapping[bytes, bytes]
    """Public key → signature."""

    @cached_property
    def signed(self) -> bytes:
        """Returns the bytes that root keys sign: the body as JSON in one form."""
        return json.dumps(self.body, sort_keys=True, separators=(",", ":"), ensure_ascii=True).encode("ascii")

    @cached_property
    def hash(self) -> bytes:
        """Returns the hash by which other documents name this one."""
        return document_hasher(self.signed).digest()

    @cached_property
    def order(self) -> Optional[redactions.Order]:
        """Returns the order of redaction that a charter has; None if it has none (R5.10)."""
        return redactions.read_order(self.body.get(redactions.FIELD)) if self.kind == CHARTER else None

    def plain(self) -> dict[str, Any]:
        """Returns the document as the JSON value that a file holds."""
        return {
            self.kind: self.body,
            "signatures": {key.hex(): signature.hex() for key, signature in sorted(self.signatures.items())},
        }

    def text(self) -> str:
        """Returns the document as the text that goes to peers."""
        return json.dumps(self.plain(), sort_keys=True, separators=(",", ":"), ensure_ascii=True)

    @cached_property
    def digest(self) -> bytes:
        """Returns the hash of the whole document, signatures included. Two nodes exchange it to
        compare their documents."""
        return digest(self.text().encode("ascii"))

    def with_signature(self, key: KeyHolder) -> Document:
        """Returns the same document with the signature of one more root key."""
        return replace(self, signatures={**self.signatures, key.public: key.sign(self.kind, self.signed)})


class CharterBody(NamedTuple):
    """Holds what a charter document says."""

    name: str
    version: int
    federation: FederationId
    previous: Optional[bytes]
    """The hash of the version before; None for the first one."""
    organisations: tuple[Organisation, ...]
    closed: Mapping[bytes, tuple[Place, ...]]
    """Keys of organisations that have left → their last valid positions."""

    def organisation(self, name: str) -> Optional[Organisation]:
        """Returns the organisation called `name`, or None."""
        return next((organisation for organisation in self.organisations if organisation.name == name), None)

    @property
    def present(self) -> list[Organisation]:
        """Returns the organisations that have not left. They decide about the next version."""
        return [organisation for organisation in self.organisations if not organisation.has_left]


class ManifestBody(NamedTuple):
    """Holds what a manifest says."""

    federation: FederationId
    organisation: str
    number: int
    instances: tuple[Instance, ...]

    @property
    def authors(self) -> set[bytes]:
        """Returns the author ids of all keys that it names."""
        return {key.author for instance in self.instances for key in instance.keys}


def document_hasher(signed: bytes) -> hashlib.blake2b:
    """Returns the state of `Document.hash` after these bytes."""
    return hashlib.blake2b(signed, digest_size=ID_BYTES, person=b"nsync charter")


def digest(data: bytes) -> bytes:
    """Returns the hash by which documents, or what they say together, are compared."""
    return hashlib.blake2b(data, digest_size=ID_BYTES, person=b"nsync documents").digest()


# ---- reading


@contextmanager
def config_error_if_malformed(what: str = "a membership file") -> Iterator[None]:
    """Turns each error that a malformed document causes in the code that reads it into a
    ConfigError."""
    try:
        yield
    except (KeyError, TypeError, ValueError, AttributeError, RecursionError, IndexError) as error:
        raise ConfigError(
            f"{what} is malformed: {type(error).__name__}: {error}; docs/developer/charter.md has the format"
        ) from error


def decode(text: str) -> Document:
    """Returns the document in `text`. `charter_body` and `manifest_body` then tell what it says.
    Raises ConfigError."""
    if len(text) > DOCUMENT_BYTES_MAX:
        raise ConfigError(f"a charter or manifest is longer than {DOCUMENT_BYTES_MAX} bytes")
    with config_error_if_malformed():
        return plain_document(json.loads(text))


def plain_document(value: Mapping[str, Any]) -> Document:
    """Returns the document that a file holds as the JSON `value`. Raises ConfigError."""
    with config_error_if_malformed():
        (kind,) = value.keys() - {"signatures"}
        if kind not in (CHARTER, MANIFEST):
            raise ConfigError(f"a membership file holds a charter or a manifest, not {kind!r}")
        body = value[kind]
        if body["format"] != FORMAT:
            raise ConfigError(f"{kind} has format {body['format']!r}; this nsync reads format {FORMAT}")
        return Document(
            kind, body, {bytes.fromhex(key): bytes.fromhex(signature) for key, signature in value["signatures"].items()}
        )


def charter_body(document: Document) -> CharterBody:
    """Returns what a charter document says. Raises ConfigError."""
    body = document.body
    with config_error_if_malformed(CHARTER):
        version = _count(body["version"], "version")
        entries = body["organisations"]
        if not 1 <= len(entries) <= ORGANISATIONS_MAX:
            raise ConfigError(f"charter names {len(entries)} organisations; 1 to {ORGANISATIONS_MAX} are allowed")
        charter = CharterBody(
            name=_text(body["name"]),
            version=version,
            federation=FederationId(document.hash if version == 1 else _bytes(body["federation"], ID_BYTES)),
            previous=None if version == 1 else _bytes(body["previous"], ID_BYTES),
            organisations=tuple(map(_organisation, entries)),
            closed={
                _bytes(key["key"], KEY_BYTES): _ends(key["ends"]) for entry in entries for key in entry.get("left", ())
            },
        )
    _check_disjoint(charter.organisations)
    return charter


def manifest_body(document: Document) -> ManifestBody:
    """Returns what a manifest says. Raises ConfigError."""
    body = document.body
    with config_error_if_malformed(MANIFEST):
        federation = FederationId(_bytes(body["federation"], ID_BYTES))
        organisation = _text(body["organisation"])
        instances = tuple(_instance(entry) for entry in body["instances"])
        _check_instances(organisation, instances)
        return ManifestBody(federation, organisation, _count(body["number"], "number"), instances)


def _check_instances(organisation: str, instances: Sequence[Instance]) -> None:
    """Raises ConfigError unless one manifest of `organisation` may list these instances."""
    keys = [key.key.hex() for instance in instances for key in instance.keys]
    if not 1 <= len(instances) <= INSTANCES_MAX or len(keys) > KEYS_MAX:
        raise ConfigError(
            f"manifest of {organisation} has {len(instances)} instances and {len(keys)} keys; too many, or none"
        )
    if name := _first_duplicate(instance.name for instance in instances):
        raise ConfigError(f"manifest of {organisation}: instance {name} is listed twice")
    if key := _first_duplicate(keys):
        raise ConfigError(f"manifest of {organisation}: key {key} is listed twice")
    for instance in instances:
        if instance.organisation != organisation:
            raise ConfigError(
                f"manifest of {organisation}: instance {instance.name!r} should be called {organisation} or"
                f" {organisation}-…"
            )


def _first_duplicate(names: Iterable[str]) -> Optional[str]:
    seen = set()
    for name in names:
        if name in seen:
            return name
        seen.add(name)
    return None


def check_consents(document: Document, body: ManifestBody, verify: Verify) -> None:
    """Raises ConfigError unless each key that a manifest names has signed for itself. So nobody can
    name, or revoke, the key of another organisation."""
    with config_error_if_malformed(MANIFEST):
        for instance, entry in zip(body.instances, document.body["instances"]):
            for key, signed in zip(instance.keys, entry["keys"]):
                if not verify(
                    key.key, "instance", consent(body.federation, instance.name), bytes.fromhex(signed["signature"])
                ):
                    raise ConfigError(
                        f"manifest of {body.organisation}: key {key.key.hex()} has not signed that it speaks for"
                        f" {instance.name}"
                    )


def _organisation(entry: Mapping[str, Any]) -> Organisation:
    """Reads the entry of an organisation in a charter. Raises ConfigError."""
    name = entry["name"]
    roots = frozenset(_bytes(root, KEY_BYTES) for root in entry["roots"])
    threshold = entry["threshold"]
    if not ORGANISATION_NAME.fullmatch(name) or len(name) > NAME_LENGTH_MAX:
        raise ConfigError(
            f"charter: organisation {name!r} is not 1 to {NAME_LENGTH_MAX} of [a-z0-9] starting with a letter"
        )
    if type(threshold) is not int or not 1 <= threshold <= len(roots):
        raise ConfigError(f"charter: organisation {name!r} has threshold {threshold!r} with {len(roots)} root keys")
    return Organisation(
        name, roots, threshold, _prefixes(entry["scopes"]), _prefixes(entry.get("dois", [])), has_left="left" in entry
    )


def _instance(entry: Mapping[str, Any]) -> Instance:
    """Reads the entry of an instance in a manifest. Raises ConfigError."""
    name, url, pins = entry["name"], entry["url"], entry.get("tls", [])
    if not INSTANCE_NAME.fullmatch(name) or len(name) > NAME_LENGTH_MAX:
        raise ConfigError(
            f"manifest: instance name {name!r} is not 1 to {NAME_LENGTH_MAX} of [a-z0-9-] starting with a letter"
        )
    if not str(url).startswith(("http://", "https://")):
        raise ConfigError(f"manifest: instance {name!r} has URL {url!r}; it must start with http:// or https://")
    if not isinstance(pins, list) or len(pins) > PINS_MAX:
        raise ConfigError(f"manifest: instance {name!r} has 'tls' {pins!r}; it is a list of at most {PINS_MAX} pins")
    if pins and not url.startswith("https://"):
        raise ConfigError(
            f"manifest: instance {name!r} has pins, and {url}, which does not use TLS; its URL must start with https://"
        )
    keys = tuple(_key(key) for key in entry["keys"])
    if not keys:
        raise ConfigError(f"manifest: instance {name!r} has no key")
    rucio = entry.get("rucio")
    if rucio is not None and not _RUCIO_URL.fullmatch(rucio):
        raise ConfigError(f"manifest: instance {name!r} has Rucio server {rucio!r}; it is https://HOST[:PORT][/PATH]")
    return Instance(name, str(url).rstrip("/"), keys, tuple(_bytes(pin, PIN_BYTES) for pin in pins), rucio)


def _key(entry: Mapping[str, Any]) -> InstanceKey:
    key = _bytes(entry["key"], KEY_BYTES)
    return InstanceKey(author_id(key), key, _ends(entry["ends"]) if "ends" in entry else None)


def _ends(value: Sequence[Sequence[Any]]) -> tuple[Place, ...]:
    """Returns the sorted last valid positions of a revoked key. There are none if the key signed
    nothing."""
    return tuple(sorted(map(_position, value)))


def _position(value: Sequence[Any]) -> Place:
    seq, header = value
    if type(seq) is not int or seq < 1:
        raise ConfigError(f"{value!r} is not a position in a log; it is [seq, hash of the segment's header]")
    return Place(seq, _bytes(header, ID_BYTES))


def _count(value: Any, what: str) -> int:
    if type(value) is not int or not 1 <= value < 1 << 31:
        raise ConfigError(f"{what} is {value!r}; it counts from 1")
    return value


def _text(value: Any) -> str:
    if not isinstance(value, str) or not value:
        raise ConfigError(f"{value!r} should be a text")
    return value


def _bytes(text: str, length: int) -> bytes:
    value = bytes.fromhex(text)
    if len(value) != length:
        raise ConfigError(f"{text!r} is not {length} bytes in hexadecimal digits")
    return value


def _prefixes(values: Iterable[Any]) -> tuple[str, ...]:
    prefixes = tuple(values)
    if not all(isinstance(p, str) and p for p in prefixes):
        raise ConfigError(f"charter: prefixes must be non-empty strings, not {prefixes!r}")
    return prefixes


def _check_disjoint(organisations: Sequence[Organisation]) -> None:
    """Raises ConfigError if a name is listed twice, or a prefix lies within the prefix of another
    organisation. So every scope has at most one home."""
    if name := _first_duplicate(organisation.name for organisation in organisations):
        raise ConfigError(f"charter: organisation {name} is listed twice")
    scope_prefixes, doi_prefixes = [], []
    for organisation in organisations:
        for prefix in organisation.scopes:
            scope_prefixes.append((prefix, organisation.name))
        for prefix in organisation.dois:
            doi_prefixes.append((prefix.upper(), organisation.name))  # DOIs ignore case
    _check_not_nested("scope", scope_prefixes)
    _check_not_nested("DOI", doi_prefixes)


def _check_not_nested(kind: str, prefixes_and_owners: Iterable[tuple[str, str]]) -> None:
    """Raises ConfigError if a prefix lies within one that has another owner."""
    outer_prefix, outer_owner = None, ""
    for prefix, owner in sorted(prefixes_and_owners):  # what lies within a prefix comes right after it
        if outer_prefix is None or not prefix.startswith(outer_prefix):
            outer_prefix, outer_owner = prefix, owner
        elif owner != outer_owner:
            raise ConfigError(
                f"charter: {kind} prefix {prefix!r} of {owner} lies within {outer_prefix!r} of {outer_owner}; prefixes"
                " must be disjoint"
            )


def check_succession(before: CharterBody, after: CharterBody) -> None:
    """Raises ConfigError unless `after` may follow `before`. Does not check the signatures."""
    if after.version != before.version + 1 or after.federation != before.federation:
        raise ConfigError(f"charter: version {after.version} cannot follow version {before.version}")
    for old in before.organisations:
        new = after.organisation(old.name)
        if new is None:
            raise ConfigError(f"charter: organisation {old.name} is missing; one that leaves stays listed, with 'left'")
        if old.has_left and not new.has_left:
            raise ConfigError(f"charter: organisation {old.name} has left, and cannot come back under its name")
        lost_prefixes = [prefix for prefix in old.scopes if not prefix.startswith(new.scopes)]
        if lost_prefixes:
            raise ConfigError(
                f"charter: {old.name} loses its scopes {lost_prefixes}; no scope prefix can be removed: put the "
                "prefixes back"
            )
    for key, ends in before.closed.items():
        if not set(ends) <= set(after.closed.get(key, ())):
            raise ConfigError(
                f"charter: a last valid position of the revoked key {key.hex()} is missing; all must stay"
            )


# ---- writing


def consent(federation: FederationId, instance: str) -> bytes:
    """Returns the bytes that a key signs before a manifest can name it."""
    return json.dumps([federation.hex(), instance]).encode("ascii")


def key_entry(federation: FederationId, instance: str, key: KeyHolder) -> dict[str, Any]:
    """Returns the entry by which a manifest names a key."""
    return {"key": key.public.hex(), "signature": key.sign("instance", consent(federation, instance)).hex()}


def new_charter(name: str, organisations: Iterable[Mapping[str, Any]]) -> Document:
    """Returns the first version of a charter, without signatures. Raises ConfigError."""
    document = Document(
        CHARTER, {"format": FORMAT, "name": name, "version": 1, "organisations": list(organisations)}, {}
    )
    charter_body(document)
    return document


def new_manifest(
    federation: FederationId, organisation: str, number: int, instances: Iterable[Mapping[str, Any]]
) -> Document:
    """Returns a manifest without signatures."""
    body = {
        "format": FORMAT,
        "federation": federation.hex(),
        "organisation": organisation,
        "number": number,
        "instances": list(instances),
    }
    return Document(MANIFEST, body, {})
