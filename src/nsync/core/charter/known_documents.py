"""Holds all documents that are known of a federation, and decides what they say together (R4.6,
R5.1).

    known documents          a set that only grows, in any order
    a document is valid      the first charter: when all its organisations have signed it
                             a later charter: when it is signed by more than half of the
                             organisations that are present in the version before
                             a manifest: when its own organisation has signed it, with root keys
                             from a valid charter
    the charter in effect    the longest line of versions that the node's anchor allows (`lines`)
    a manifest counts        when the organisation's newest root keys have signed it: the newest,
                             in the line in effect, that have signed any
    the manifest in effect   of these, the one with the greatest number, then the smaller hash
    a key is valid           when a manifest that counts names it, until the one in effect revokes
                             it. Other keys are known, and revoked from their start

A document that lacks signatures is a *proposal*. It is kept and forwarded like any other, and its
signatures are collected.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Iterator, Mapping
from copy import copy
from dataclasses import replace
from functools import cached_property, reduce
from typing import Callable, Optional, Union

from nsync.core.charter.charter import Charter, FederationId, Instance, InstanceKey, Organisation, Verify
from nsync.core.charter.documents import (
    CHARTER,
    CharterBody,
    Document,
    KeyHolder,
    ManifestBody,
    charter_body,
    check_consents,
    check_succession,
    config_error_if_malformed,
    digest,
    key_entry,
    manifest_body,
    new_charter,
    new_manifest,
    plain_document,
)
from nsync.core.charter.lines import Anchor, CharterLines
from nsync.core.charter.quorum import Proposal, Quorum, has_signed, roots_of
from nsync.errors import ConfigError

NO_CHARTER = "this database belongs to no federation yet; found one with 'nsync init', or join one with 'nsync join'"

PROPOSALS_MAX = 16
"""How many documents without enough signatures are kept for one root key."""
MANIFESTS_BYTES_MAX = 4 << 20
"""How many bytes the manifests that one root key has signed may have together: enough for a
new address each week for twenty years."""

DocumentBody = Union[CharterBody, ManifestBody]

NeededAuthors = Callable[[], Collection[bytes]]
"""Returns the authors that segments of other organisations name and no document here does. There is
always room for their manifests, so that nobody can hold up another's log (R4.6)."""


class KnownDocuments:
    """Holds a set of documents, and tells what they say together.

    A set never changes. `with_documents` returns a new one.
    """

    def __init__(self) -> None:
        self._documents: dict[bytes, Document] = {}
        """The documents by hash, with valid signatures only."""
        self._bodies: dict[bytes, DocumentBody] = {}
        self.anchor: Optional[Anchor] = None
        """Names the line in effect, and moves on with new documents. Without it the longest line is
        in effect, which is safe only for documents from a trusted source."""

    def anchored(self, anchor: Optional[Anchor]) -> KnownDocuments:
        """Returns the same documents as a node reads them that had reached `anchor`, which must
        name a valid version."""
        found = copy(self)
        found.anchor = None if anchor is None else self.lines.advanced(anchor)
        return found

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
                key=lambda document: (
                    document.kind,
                    document.body.get("version", document.body.get("number")),
                    document.hash,
                ),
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

        With `needed`, each root key has a limit on what its documents take. Use it for
        everything that a peer sends.
        """
        found, waiting, reasons = KnownDocuments(), list(documents), list[str]()
        found._documents, found._bodies = dict(self._documents), dict(self._bodies)
        while waiting:
            left, reasons = [], []
            for document in sorted(waiting, key=lambda document: document.kind):
                try:
                    found._add(document, verify, needed)
                except ConfigError as error:
                    left.append(document)
                    reasons.append(str(error))
            if len(left) == len(waiting):  # none of them was waiting for another
                break
            waiting = left
        return found.anchored(self.anchor), reasons

    def _add(self, document: Document, verify: Verify, needed: Optional[NeededAuthors]) -> None:
        """Adds a document, or its new signatures. Raises ConfigError if nobody who decides about it
        has signed it, or if it could never be valid."""
        known = self._documents.get(document.hash)
        signatures = {} if known is None else dict(known.signatures)
        if known is not None and not document.signatures.keys() - signatures.keys():
            return
        body, deciding, others = self._body_and_roots(document)
        signatures |= {
            key: signature
            for key, signature in document.signatures.items()
            if key in deciding | others
            and key not in signatures
            and verify(key, document.kind, document.signed, signature)
        }
        if deciding.isdisjoint(signatures):  # so outsiders can store nothing here
            raise ConfigError(f"{document.kind}: no authorised root key has signed it")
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
            if all(sum(signer in signers for signers in open_ones) >= PROPOSALS_MAX for signer in document.signatures):
                raise ConfigError(
                    f"{document.kind}: those who signed it already have {PROPOSALS_MAX} proposals here that lack"
                    " signatures"
                )
        if isinstance(body, ManifestBody):
            manifests = [document for document in self._documents.values() if document.kind != CHARTER]
            size = min(
                sum(len(document.signed) for document in manifests if root in document.signatures)
                for root in document.signatures
            )
            if size + len(document.signed) > MANIFESTS_BYTES_MAX and body.authors.isdisjoint(needed()):
                raise ConfigError(
                    f"manifest of {body.organisation}: its other manifests already take {size} bytes here;"
                    f" {MANIFESTS_BYTES_MAX} are allowed for one root key"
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
            return any(has_signed(document, organisation) for organisation in self._versions_of(body.organisation))
        if body.previous is not None and body.previous not in charters:
            return False
        return Quorum.of_charter(body, charters).is_reached(document)

    def _versions_of(self, organisation: str) -> list[Organisation]:
        """Returns an organisation as each valid charter lists it."""
        return [one for body in self._charters.values() if (one := body.organisation(organisation)) is not None]

    @property
    def proposals(self) -> list[Proposal]:
        """Returns the documents that lack signatures."""
        lacking = (
            document
            for document in self
            if document.hash not in self._charters and document.hash not in self._manifests
        )
        return [self._quorum(self._bodies[document.hash]).proposal(document) for document in lacking]

    def _quorum(self, body: DocumentBody) -> Quorum:
        if isinstance(body, CharterBody):
            return Quorum.of_charter(body, self._charters)
        return Quorum(self._versions_of(body.organisation)[-1:], 1, f"manifest {body.number} of {body.organisation}")

    # ---- what is in effect

    @property
    def lines(self) -> CharterLines:
        """Returns all valid versions of the charter."""
        return CharterLines(self._charters, self._documents)

    def charter_chain(self) -> list[bytes]:
        """Returns the hashes of the charter in effect and of the versions before it, oldest first.
        Raises ConfigError if no charter is valid."""
        if not self._charters:
            raise ConfigError(NO_CHARTER)
        return self.lines.line_to(self.lines.ends()[0] if self.anchor is None else self.anchor.version)

    def rivals(self) -> list[bytes]:
        """Returns the ends of the lines that would win without the anchor, unless an invitation has
        decided against them."""
        if self.anchor is None:
            return []
        return [end for end in self.lines.ahead_of(self.anchor.version) if end not in self.anchor.declined]

    def member(self, name: str) -> Optional[Organisation]:
        """Returns an organisation, without instances, if the charter in effect lists it. Unlike
        `Charter.organisation`, it knows none that only another line lists."""
        return self._charters[self.charter_chain()[-1]].organisation(name) if self._charters else None

    def is_of_own_line(self, document: Document) -> bool:
        """Tells whether a known document belongs to the line in effect, or is proposed for it."""
        body, chain = self._bodies[document.hash], self.charter_chain() if self._charters else []
        if isinstance(body, CharterBody):
            return document.hash in chain if document.hash in self._charters else body.previous in (None, *chain)
        listed = (self._charters[version].organisation(body.organisation) for version in chain)
        return not roots_of(filter(None, listed)).isdisjoint(document.signatures)

    def document(self, hash_: bytes) -> Document:
        """Returns the document with this hash, which must be known."""
        return self._documents[hash_]

    def charter(self) -> Charter:
        """Returns what all documents say together. Raises ConfigError if no charter is valid."""
        body = self._charters[self.charter_chain()[-1]]
        listed = (*body.organisations, *self._outsiders(body))
        counted = {manifest.hash for organisation in listed for manifest in self.counted_manifests(organisation.name)}
        authors = {author for hash_ in counted for author in self._manifests[hash_].authors}
        organisations = tuple(
            replace(organisation, instances=self._instances(organisation, body, counted, authors))
            for organisation in listed
        )
        content = repr(
            [
                (body.version, replace(organisation, roots=frozenset()), sorted(organisation.roots))
                for organisation in organisations
            ]
        )
        return Charter(body.name, body.version, body.federation, organisations, hash=digest(content.encode()))

    def _outsiders(self, charter: CharterBody) -> list[Organisation]:
        """Returns the organisations that only a competing charter lists. What they sign is void,
        but it is kept and passed on, since others may have seen it (R4.6)."""
        versions = (
            organisation for hash_ in sorted(self._charters) for organisation in self._charters[hash_].organisations
        )
        outside = {
            organisation.name: organisation
            for organisation in versions
            if charter.organisation(organisation.name) is None
        }
        return [replace(organisation, scopes=(), dois=(), has_left=True) for _, organisation in sorted(outside.items())]

    def manifest(self, organisation: str) -> Optional[Document]:
        """Returns the manifest of `organisation` that is in effect, or None."""
        counted = self.counted_manifests(organisation)
        return counted[-1] if counted else None

    def manifests(self, organisation: str) -> list[Document]:
        """Returns the valid manifests of an organisation, of all lines. Later ones win."""
        return [document for _, document in self._ranked(organisation)]

    def counted_manifests(self, organisation: str) -> list[Document]:
        """Returns those of the `manifests` that the organisation's newest roots have signed."""
        ranked = self._ranked(organisation)
        return [document for version, document in ranked if version and version == ranked[-1][0]]

    def _instances(
        self, organisation: Organisation, charter: CharterBody, counted: Collection[bytes], authors: Collection[bytes]
    ) -> tuple[Instance, ...]:
        """Returns the instances that any manifest lists, each as the newest of these describes it.
        `counted` has the manifests of all organisations that count, and `authors` their keys."""
        instances: dict[str, Instance] = {}
        keys: dict[bytes, tuple[str, InstanceKey]] = {}
        manifests = self.manifests(organisation.name)
        for manifest in manifests:
            for instance in self._manifests[manifest.hash].instances:
                # Users' queries go to the Rucio of an instance, even if its keys are revoked.
                instances[instance.name] = instance if manifest.hash in counted else replace(instance, rucio=None)
                for key in instance.keys:
                    if manifest.hash in counted:
                        ends = key.ends if manifest is manifests[-1] else None
                    elif key.author in authors:
                        continue  # a manifest that does not count takes no key from anybody
                    else:
                        ends = ()
                    keys.pop(key.key, None)  # so that its position is that in the newest manifest
                    keys[key.key] = (instance.name, key._replace(ends=ends))
        if organisation.has_left:
            keys = {
                key: (name, instance_key._replace(ends=charter.closed.get(key, ())))
                for key, (name, instance_key) in keys.items()
            }
        found = []
        for name, instance in sorted(instances.items()):
            its = sorted((key for of, key in keys.values() if of == name), key=lambda key: key.ends is None)
            found += [replace(instance, keys=tuple(its))] if its else []
        return tuple(found)

    def _ranked(self, organisation: str) -> list[tuple[int, Document]]:
        """Returns an organisation's manifests, the winning one last. With each comes the last
        version of the line in effect whose roots have signed it, or 0."""
        listed = [self._charters[digest].organisation(organisation) for digest in self.charter_chain()]
        last_versions = {member: version for version, member in enumerate(listed, 1) if member is not None}
        ranked = []
        for hash_, body in sorted(self._manifests.items(), reverse=True):
            if body.organisation == organisation:
                document = self._documents[hash_]
                signed = (version for member, version in last_versions.items() if has_signed(document, member))
                ranked.append((max(signed, default=0), document))
        return sorted(ranked, key=lambda pair: (pair[0], pair[1].body["number"]))


def trial_charter(keys: Mapping[str, KeyHolder], urls: Optional[Mapping[str, str]] = None) -> Charter:
    """Returns the charter of a federation for trying things out: one organisation for each name,
    which is the home of all scopes that begin with it, and whose one key signs for everything.
    `urls` says where each gossips. Raises ConfigError."""
    if urls is not None and urls.keys() != keys.keys():
        raise ConfigError(f"urls needs one address for each of {', '.join(keys)}")
    entries = [
        {"name": name, "roots": [key.public.hex()], "threshold": 1, "scopes": [name]} for name, key in keys.items()
    ]
    charter = reduce(Document.with_signature, keys.values(), new_charter("trial", entries))
    federation, documents = FederationId(charter.hash), [charter]
    for name, key in keys.items():
        url = "http://localhost" if urls is None else urls[name]
        instance = {"name": name, "url": url, "keys": [key_entry(federation, name, key)]}
        documents.append(new_manifest(federation, name, 1, [instance]).with_signature(key))
        if urls is not None:
            manifest_body(documents[-1])  # it checks the address
    return KnownDocuments().with_documents(documents, lambda *_: True)[0].charter()
