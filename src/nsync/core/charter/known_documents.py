"""Holds all documents that are known of a federation, and decides what they say together (R4.6,
R5.1).

    known documents          a set that only grows: nodes that have received the same documents, in
                             any order, read the same
    a document is valid      the first charter: when all its organisations have signed it
                             a later charter: when it is signed by more than half of the
                             organisations that are present in the version before
                             a manifest: when its own organisation has signed it, with root keys
                             from a valid charter
    the charter in effect    the longest chain of versions, then the one with the smaller hash. It
                             always includes the version by which this organisation joined, or
                             another one that this organisation has signed: so it is admitted again
    the manifest in effect   signed by the newest root keys, then with the greatest number, then the
                             smaller hash
    a key is valid           from the first manifest that names it, until the one in effect
                             revokes it

A document that lacks signatures is a *proposal*. It is kept and forwarded like any other, and its
signatures are collected.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property, reduce
from typing import Callable, NamedTuple, Optional, Union

from nsync.core.charter.charter import Charter, FederationId, Instance, InstanceKey, Organisation, Verify
from nsync.core.charter.documents import (
    CHARTER,
    CharterBody,
    Document,
    KeyHolder,
    ManifestBody,
    charter_body,
    check_consents,
    config_error_if_malformed,
    digest,
    key_entry,
    manifest_body,
    new_charter,
    new_manifest,
    plain_document,
)
from nsync.core.charter.quorum import Proposal, Quorum, has_signed, roots_of
from nsync.core.charter.succession import check_succession
from nsync.errors import ConfigError

NO_CHARTER = "this database belongs to no federation yet; found one with 'nsync init', or join one with 'nsync join'"

PROPOSALS_MAX = 16
"""Says how many documents without enough signatures are kept for one root key."""
MANIFESTS_BYTES_MAX = 4 << 20
"""Says how many bytes the manifests of one organisation may have together: enough for a new address
each week for twenty years."""

DocumentBody = Union[CharterBody, ManifestBody]

NeededAuthors = Callable[[], Collection[bytes]]
"""Returns the authors that segments of other organisations name and no document here does. There is
always room for their manifests, so that nobody can hold up another's log (R4.6)."""


class Membership(NamedTuple):
    """Tells for which organisation documents are read, and since which version of the charter it is
    a member."""

    organisation: str
    version: bytes
    """Holds the hash of the first version that listed the organisation."""


class KnownDocuments:
    """Holds a set of documents, and tells what they say together.

    A set never changes. `with_documents` returns a new one.
    """

    def __init__(self) -> None:
        self._documents: dict[bytes, Document] = {}
        """Holds the documents by hash, with valid signatures only."""
        self._bodies: dict[bytes, DocumentBody] = {}

    @classmethod
    def read(cls, text: str, verify: Verify) -> KnownDocuments:
        """Returns the documents in the JSON list `text`. Raises ConfigError if one is malformed, or
        could never be valid."""
        with config_error_if_malformed():
            values = json.loads(text)
            documents = [plain_document(value) for value in (values if isinstance(values, list) else [values])]
        found, refused = cls().with_documents(documents, verify)
        if refused:
            raise ConfigError("; ".join(refused))
        return found

    def text(self) -> str:
        """Returns all documents as the text of a file."""
        return json.dumps([document.plain() for document in self], indent=1, sort_keys=True) + "\n"

    def __iter__(self) -> Iterator[Document]:
        """Yields the documents in a fixed order, each after those that it names."""
        return iter(
            sorted(
                self._documents.values(),
                key=lambda one: (one.kind, one.body.get("version", one.body.get("number")), one.hash),
            )
        )

    def __len__(self) -> int:
        return len(self._documents)

    @cached_property
    def digests(self) -> dict[bytes, Document]:
        """Returns the documents by their digests, which include the signatures. Two nodes compare
        these."""
        return {document.digest: document for document in self}

    @cached_property
    def digest(self) -> bytes:
        """Returns a hash that is equal for two nodes that know the same documents with the same
        signatures."""
        return digest(b"".join(sorted(self.digests)))

    # ---- what comes in

    def with_documents(
        self, documents: Iterable[Document], verify: Verify, needed: Optional[NeededAuthors] = None
    ) -> tuple[KnownDocuments, list[str]]:
        """Returns this set with `documents` added, and a text for each one that is refused.

        With `needed`, each organisation has a limit on what its documents take. Use it for
        everything that a peer sends.
        """
        found, waiting, reasons = KnownDocuments(), list(documents), list[str]()
        found._documents, found._bodies = dict(self._documents), dict(self._bodies)
        while waiting:
            left, reasons = [], []
            for document in sorted(waiting, key=lambda one: one.kind):
                try:
                    found._add(document, verify, needed)
                except ConfigError as error:
                    left.append(document)
                    reasons.append(str(error))
            if len(left) == len(waiting):  # none of them was waiting for another
                break
            waiting = left
        return found, reasons

    def _add(self, document: Document, verify: Verify, needed: Optional[NeededAuthors]) -> None:
        """Adds a document, or its new signatures. Raises ConfigError if nobody who decides about it
        has signed it, or if it could never be valid."""
        known = self._documents.get(document.hash)
        signatures = {} if known is None else dict(known.signatures)
        if known is not None and not document.signatures.keys() - signatures.keys():
            return
        body, deciding, others = self._body_and_roots(document)
        signatures |= {
            key: its
            for key, its in document.signatures.items()
            if key in deciding | others and key not in signatures and verify(key, document.kind, document.signed, its)
        }
        if deciding.isdisjoint(signatures):  # so outsiders can store nothing here
            raise ConfigError(f"{document.kind}: nobody who decides about it has signed it")
        if known is not None and signatures.keys() == known.signatures.keys():
            return
        document = replace(document, signatures=signatures)
        if known is None:
            if needed is not None:
                self._check_room(document, body, needed)
            if isinstance(body, ManifestBody):
                check_consents(document, body, verify)
        self._documents[document.hash], self._bodies[document.hash] = document, body
        for cached in (
            "digests",
            "digest",
            "federation",
            "_manifests",
            *(["_charters"] if document.kind == CHARTER else []),
        ):
            self.__dict__.pop(cached, None)

    def _body_and_roots(self, document: Document) -> tuple[DocumentBody, frozenset[bytes], frozenset[bytes]]:
        """Returns what `document` says, the root keys that decide about it, and those of
        organisations that it admits. Raises ConfigError."""
        if document.kind == CHARTER:
            charter = charter_body(document)
            if charter.previous is None:
                if self._documents and self.federation != charter.federation:
                    raise ConfigError(f"charter {charter.name!r} is of another federation, {charter.federation.hex()}")
                return charter, roots_of(charter.organisations), frozenset()
            before = self._charters.get(charter.previous)
            if before is None:
                raise ConfigError(
                    f"charter: the version before version {charter.version} is not known here, or is not valid"
                )
            check_succession(before, charter)
            return charter, roots_of(before.present), roots_of(charter.organisations)
        manifest = manifest_body(document)
        if not self._documents or manifest.federation != self.federation:
            raise ConfigError(
                f"manifest of {manifest.organisation} is of another federation, {manifest.federation.hex()}"
            )
        roots = roots_of(self._versions_of(manifest.organisation))
        if not roots:
            raise ConfigError(
                f"manifest of {manifest.organisation}: the charter has no such organisation; have it admitted first"
            )
        return manifest, roots, frozenset()

    def _check_room(self, document: Document, body: DocumentBody, needed: NeededAuthors) -> None:
        """Raises ConfigError if `document`, which is new here, exceeds the limits of those who
        signed it."""
        if not self._is_valid(document, body, self._charters):
            open_ones = [proposal.document.signatures for proposal in self.proposals]
            if all(sum(signer in its for its in open_ones) >= PROPOSALS_MAX for signer in document.signatures):
                raise ConfigError(
                    f"{document.kind}: those who signed it already have {PROPOSALS_MAX} proposals here that lack"
                    " signatures"
                )
        if isinstance(body, ManifestBody):
            size = sum(
                len(one.signed) for one in self._documents.values() if one.body.get("organisation") == body.organisation
            )
            if size + len(document.signed) > MANIFESTS_BYTES_MAX and body.authors.isdisjoint(needed()):
                raise ConfigError(
                    f"manifest of {body.organisation}: its other manifests already take {size} bytes here;"
                    f" {MANIFESTS_BYTES_MAX} are allowed"
                )

    # ---- what is valid

    @cached_property
    def federation(self) -> FederationId:
        """Returns the id of the federation: the hash of the first version of its charter. Raises
        ConfigError if there is none."""
        for body in self._bodies.values():
            return body.federation
        raise ConfigError(NO_CHARTER)

    @cached_property
    def _charters(self) -> dict[bytes, CharterBody]:
        """Returns the valid charters, by hash."""
        found: dict[bytes, CharterBody] = {}
        for document in self:
            body = self._bodies[document.hash]
            if isinstance(body, CharterBody) and self._is_valid(document, body, found):
                found[document.hash] = body
        return found

    @cached_property
    def _manifests(self) -> dict[bytes, ManifestBody]:
        """Returns the valid manifests, by hash."""
        manifests = {hash_: body for hash_, body in self._bodies.items() if isinstance(body, ManifestBody)}
        return {
            hash_: body
            for hash_, body in manifests.items()
            if self._is_valid(self._documents[hash_], body, self._charters)
        }

    def _is_valid(self, document: Document, body: DocumentBody, charters: Mapping[bytes, CharterBody]) -> bool:
        """Tells whether enough organisations have signed. `charters` are the valid ones."""
        if isinstance(body, ManifestBody):
            return any(has_signed(document, one) for one in self._versions_of(body.organisation))
        if body.previous is not None and body.previous not in charters:
            return False
        return Quorum.of_charter(body, charters).is_reached(document)

    def _versions_of(self, organisation: str) -> list[Organisation]:
        """Returns an organisation as each valid charter lists it."""
        return [one for body in self._charters.values() if (one := body.organisation(organisation)) is not None]

    @property
    def proposals(self) -> list[Proposal]:
        """Returns the documents that lack signatures."""
        lacking = (one for one in self if one.hash not in self._charters and one.hash not in self._manifests)
        return [self._quorum(self._bodies[one.hash]).proposal(one) for one in lacking]

    def _quorum(self, body: DocumentBody) -> Quorum:
        if isinstance(body, CharterBody):
            return Quorum.of_charter(body, self._charters)
        return Quorum(self._versions_of(body.organisation)[-1:], 1, f"manifest {body.number} of {body.organisation}")

    # ---- what is in effect

    def charter_chain(self, membership: Optional[Membership] = None) -> list[bytes]:
        """Returns the hashes of the charter in effect for `membership` and of the versions before
        it, oldest first. Raises ConfigError if no charter is valid."""
        if not self._charters:
            raise ConfigError(NO_CHARTER)
        chains = [self._chain_to(tip) for tip in self._charters]
        mine = [
            chain
            for chain in chains
            if membership is None or any(self._confirms_membership(membership, version) for version in chain)
        ]
        return min(mine or chains, key=lambda chain: (-len(chain), chain[-1]))

    def _confirms_membership(self, membership: Membership, version: bytes) -> bool:
        """Tells whether the organisation joined by this version of the charter, or is listed in it
        and has signed it."""
        listed = self._charters[version].organisation(membership.organisation)
        return version == membership.version or (listed is not None and has_signed(self._documents[version], listed))

    def _chain_to(self, tip: bytes) -> list[bytes]:
        found = [tip]
        while (previous := self._charters[found[-1]].previous) is not None:
            found.append(previous)
        return found[::-1]

    def membership_of(self, organisation: str) -> Optional[Membership]:
        """Returns since which version `organisation` is listed in the charter in effect; None if it
        is not."""
        found = next(
            (one for one in self.charter_chain() if self._charters[one].organisation(organisation) is not None), None
        )
        return None if found is None else Membership(organisation, found)

    def document(self, hash_: bytes) -> Document:
        """Returns the document with this hash, which must be known."""
        return self._documents[hash_]

    def charter(self, membership: Optional[Membership] = None) -> Charter:
        """Returns what all documents say together for `membership`. Raises ConfigError if no
        charter is valid."""
        chain = self.charter_chain(membership)
        body = self._charters[chain[-1]]
        listed = (*body.organisations, *self._outsiders(body))
        organisations = tuple(replace(one, instances=self._instances(one, chain, body)) for one in listed)
        content = repr([(body.version, replace(one, roots=frozenset()), sorted(one.roots)) for one in organisations])
        return Charter(body.name, body.version, body.federation, organisations, hash=digest(content.encode()))

    def _outsiders(self, charter: CharterBody) -> list[Organisation]:
        """Returns the organisations that only a competing charter lists. What they sign is void,
        but it is kept and passed on, since others may have seen it (R4.6)."""
        versions = (one for hash_ in sorted(self._charters) for one in self._charters[hash_].organisations)
        outside = {one.name: one for one in versions if charter.organisation(one.name) is None}
        return [replace(one, scopes=(), dois=(), has_left=True) for _, one in sorted(outside.items())]

    def manifest(self, organisation: str, membership: Optional[Membership] = None) -> Optional[Document]:
        """Returns the manifest of `organisation` that is in effect, or None."""
        ranked = self._ranked(organisation, self.charter_chain(membership))
        return self._documents[ranked[-1]] if ranked else None

    def _instances(
        self, organisation: Organisation, chain: Sequence[bytes], charter: CharterBody
    ) -> tuple[Instance, ...]:
        """Returns the instances that any manifest lists, each as the newest of these describes it.
        The manifest in effect decides which keys are revoked."""
        instances: dict[str, Instance] = {}
        keys: dict[bytes, tuple[str, InstanceKey]] = {}
        for manifest in (self._manifests[hash_] for hash_ in self._ranked(organisation.name, chain)):
            keys = {key: (name, its._replace(ends=None)) for key, (name, its) in keys.items()}
            for instance in manifest.instances:
                instances[instance.name] = instance
                for key in instance.keys:
                    keys.pop(key.key, None)  # so that its position is that in the newest manifest
                    keys[key.key] = (instance.name, key)
        if organisation.has_left:
            keys = {key: (name, its._replace(ends=charter.closed.get(key, ()))) for key, (name, its) in keys.items()}
        found = []
        for name, instance in sorted(instances.items()):
            its = sorted((key for of, key in keys.values() if of == name), key=lambda key: key.ends is None)
            found += [replace(instance, keys=tuple(its))] if its else []
        return tuple(found)

    def _ranked(self, organisation: str, chain: Sequence[bytes]) -> list[bytes]:
        """Returns the hashes of an organisation's manifests. The last one is in effect."""

        def rank(hash_: bytes) -> tuple[int, int, bytes]:
            document = self._documents[hash_]
            listed = [self._charters[one].organisation(organisation) for one in chain]
            signed = max(
                (n for n, one in enumerate(listed, 1) if one is not None and has_signed(document, one)), default=0
            )
            return signed, self._manifests[hash_].number, bytes(255 - byte for byte in hash_)

        return sorted((hash_ for hash_, body in self._manifests.items() if body.organisation == organisation), key=rank)


def trial_charter(keys: Mapping[str, KeyHolder]) -> Charter:
    """Returns the charter of a federation for trying things out: one organisation for each name,
    which is the home of all scopes that begin with it, and whose one key signs for everything."""
    entries = [
        {"name": name, "roots": [key.public.hex()], "threshold": 1, "scopes": [name]} for name, key in keys.items()
    ]
    charter = reduce(Document.with_signature, keys.values(), new_charter("trial", entries))
    federation, documents = FederationId(charter.hash), [charter]
    for name, key in keys.items():
        instance = {"name": name, "url": "http://localhost", "keys": [key_entry(federation, name, key)]}
        documents.append(new_manifest(federation, name, 1, [instance]).with_signature(key))
    return KnownDocuments().with_documents(documents, lambda *_: True)[0].charter()
