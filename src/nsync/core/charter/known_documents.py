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

A document that lacks signatures is a *proposal*. It is stored and forwarded like any other, and its
signatures are collected.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from copy import copy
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
from nsync.core.charter.redactions import Order, Redactions
from nsync.errors import ConfigError

NO_CHARTER = (
    "this database belongs to no federation yet; found one with 'nsync init', or join one with 'nsync join'. A join"
    " that was interrupted goes on when you run it again"
)

PROPOSALS_MAX = 16
"""How many documents without enough signatures are stored for one root key."""
MANIFESTS_BYTES_MAX = 4 << 20
"""How many bytes the manifests that one root key has signed may have together: enough for a
new address each week for twenty years."""

DocumentBody = Union[CharterBody, ManifestBody]

NeededAuthors = Callable[[], Collection[bytes]]
"""Returns the authors that segments of other organisations name and no document here does. There is
always room for their manifests, so that nobody can block another's log (R4.6)."""


class _Authority(NamedTuple):
    """The root keys whose signatures under one document are stored."""

    deciding: frozenset[bytes]
    """One of these must have signed, or the document is refused."""
    named: frozenset[bytes] = frozenset()
    """Those that a later version of the charter lists itself, such as a newcomer's."""


class _RankedManifest(NamedTuple):
    signed_in: int
    """The last version of the line in effect whose root keys have signed it; 0 if there is none."""
    document: Document


class _ListedKey(NamedTuple):
    instance: str
    key: InstanceKey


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
        anchored = copy(self)
        anchored.anchor = None if anchor is None else self.lines.advanced(anchor)
        return anchored

    @classmethod
    def read(cls, text: str, verify: Verify) -> KnownDocuments:
        """Returns the documents in the JSON list `text`. Raises ConfigError if one is malformed, or
        could never be valid."""
        with config_error_if_malformed():
            values = json.loads(text)
            documents = [plain_document(value) for value in (values if isinstance(values, list) else [values])]
        known, refused = cls().with_documents(documents, verify)
        if refused:
            raise ConfigError("; ".join(refused))
        return known

    def text(self) -> str:
        """Returns all documents as the text of a file."""
        return json.dumps([document.plain() for document in self], indent=1, sort_keys=True) + "\n"

    def __iter__(self) -> Iterator[Document]:
        """Yields the documents in a fixed order, each after those that it names."""

        def order(document: Document) -> tuple[str, int, bytes]:
            number = document.body.get("version", document.body.get("number"))
            return document.kind, number, document.hash  # "charter" sorts before "manifest"

        return iter(sorted(self._documents.values(), key=order))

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
        extended = KnownDocuments()
        extended._documents, extended._bodies = dict(self._documents), dict(self._bodies)
        waiting = list(documents)
        reasons: list[str] = []
        # A document may come before the charter that it needs, so the refused ones are tried again.
        while waiting:
            refused, reasons = [], []
            for document in sorted(waiting, key=lambda document: document.kind):  # charters first
                try:
                    extended._add(document, verify, needed)
                except ConfigError as error:
                    refused.append(document)
                    reasons.append(str(error))
            if len(refused) == len(waiting):  # nothing was added, so another pass cannot help
                break
            waiting = refused
        return extended.anchored(self.anchor), reasons

    def _add(self, document: Document, verify: Verify, needed: Optional[NeededAuthors]) -> None:
        """Adds a document, or its new signatures. Raises ConfigError if nobody who decides about it
        has signed it, or if it could never be valid."""
        stored = self._documents.get(document.hash)
        old_signatures: Mapping[bytes, bytes] = {} if stored is None else stored.signatures
        if stored is not None and document.signatures.keys() <= old_signatures.keys():
            return

        body, authority = self._body_and_authority(document)
        new_signatures = _verified_signatures(document, authority, old_signatures, verify)
        signatures = {**old_signatures, **new_signatures}
        if authority.deciding.isdisjoint(signatures):  # so outsiders can store nothing here
            raise ConfigError(f"{document.kind}: no authorised root key has signed it")
        if not new_signatures:
            return

        # The limits are charged to the signers, so they must see only verified signatures.
        verified = replace(document, signatures=signatures)
        if stored is None:
            if needed is not None:
                self._check_room(verified, body, needed)
            if isinstance(body, ManifestBody):
                check_consents(verified, body, verify)
        self._documents[verified.hash] = verified
        self._bodies[verified.hash] = body
        self._clear_caches(verified.kind)

    def _clear_caches(self, added_kind: str) -> None:
        """Forgets the cached properties that a document of this kind can change."""
        for name in ("digests", "digest", "federation", "_manifests"):
            self.__dict__.pop(name, None)
        if added_kind == CHARTER:
            self.__dict__.pop("_charters", None)

    def _body_and_authority(self, document: Document) -> tuple[DocumentBody, _Authority]:
        """Returns what `document` says, and which root keys may sign it. Raises ConfigError if it
        does not fit the documents here."""
        if document.kind == CHARTER:
            charter = charter_body(document)
            return charter, self._authority_for_charter(charter)
        manifest = manifest_body(document)
        return manifest, self._authority_for_manifest(manifest)

    def _authority_for_charter(self, charter: CharterBody) -> _Authority:
        if charter.previous is None:
            if self._documents and self.federation != charter.federation:
                raise ConfigError(f"charter {charter.name!r} is of another federation, {charter.federation.hex()}")
            return _Authority(deciding=roots_of(charter.organisations))
        before = self._charters.get(charter.previous)
        if before is None:
            raise ConfigError(
                f"charter: the version before version {charter.version} is not known here, or is not valid"
            )
        check_succession(before, charter)
        return _Authority(deciding=roots_of(before.present), named=roots_of(charter.organisations))

    def _authority_for_manifest(self, manifest: ManifestBody) -> _Authority:
        if not self._documents or manifest.federation != self.federation:
            raise ConfigError(
                f"manifest of {manifest.organisation} is of another federation, {manifest.federation.hex()}"
            )
        roots = roots_of(self._versions_of(manifest.organisation))
        if not roots:
            raise ConfigError(
                f"manifest of {manifest.organisation}: the charter has no such organisation; have it admitted first"
            )
        return _Authority(deciding=roots)

    def _check_room(self, document: Document, body: DocumentBody, needed: NeededAuthors) -> None:
        """Raises ConfigError if `document`, which is new here, exceeds the limits of those who
        signed it. It is enough that one of them has room."""
        if not self._is_valid(document, body, self._charters):
            self._check_room_for_proposal(document)
        if isinstance(body, ManifestBody):
            self._check_room_for_manifest(document, body, needed)

    def _check_room_for_proposal(self, document: Document) -> None:
        proposals_by_root: Counter[bytes] = Counter()
        for proposal in self.proposals:
            if self._share_of(proposal.document) == self._share_of(document):
                proposals_by_root.update(proposal.document.signatures.keys())
        if all(proposals_by_root[root] >= PROPOSALS_MAX for root in document.signatures):
            raise ConfigError(
                f"{document.kind}: those who signed it already have {PROPOSALS_MAX} proposals here that lack signatures"
            )

    def _share_of(self, proposal: Document) -> Optional[str]:
        """Names the room that a proposal takes. Redactions have their own after each version, so
        that they never hold up a change of the members."""
        return None if self.new_order(proposal) is None else str(proposal.body["previous"])

    def _check_room_for_manifest(self, document: Document, body: ManifestBody, needed: NeededAuthors) -> None:
        used_bytes = min(self._manifest_bytes_of(root) for root in document.signatures)
        if used_bytes + len(document.signed) > MANIFESTS_BYTES_MAX and body.authors.isdisjoint(needed()):
            raise ConfigError(
                f"manifest of {body.organisation}: its other manifests already take {used_bytes} bytes here;"
                f" {MANIFESTS_BYTES_MAX} are allowed for one root key"
            )

    def _manifest_bytes_of(self, root: bytes) -> int:
        """Returns the size of all manifests here that one root key has signed."""
        manifests = (document for document in self._documents.values() if document.kind != CHARTER)
        return sum(len(manifest.signed) for manifest in manifests if root in manifest.signatures)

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
        valid: dict[bytes, CharterBody] = {}
        for document in self:  # by version, so the one before has been judged already
            body = self._bodies[document.hash]
            if isinstance(body, CharterBody) and self._is_valid(document, body, valid):
                valid[document.hash] = body
        return valid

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
        listings = (charter.organisation(organisation) for charter in self._charters.values())
        return [listing for listing in listings if listing is not None]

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

    def current_document(self) -> Document:
        """Returns the document of the charter in effect. Raises ConfigError if there is none."""
        return self._documents[self.charter_chain()[-1]]

    def current_version(self) -> CharterBody:
        """Returns what the charter in effect says, without the manifests. Raises ConfigError if
        there is none."""
        return self._charters[self.charter_chain()[-1]]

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
        body = self._bodies[document.hash]
        chain = self.charter_chain() if self._charters else []
        if isinstance(body, ManifestBody):
            listings = (self._charters[version].organisation(body.organisation) for version in chain)
            return not roots_of(filter(None, listings)).isdisjoint(document.signatures)
        if document.hash in self._charters:
            return document.hash in chain
        return body.previous is None or body.previous in chain

    def document(self, hash_: bytes) -> Document:
        """Returns the document with this hash, which must be known."""
        return self._documents[hash_]

    def charter(self) -> Charter:
        """Returns what all documents say together. Raises ConfigError if no charter is valid."""
        body = self.current_version()
        listed = (*body.organisations, *self._outsiders(body))
        counted_hashes: set[bytes] = set()
        counted_authors: set[bytes] = set()
        for organisation in listed:
            for manifest in self.counted_manifests(organisation.name):
                counted_hashes.add(manifest.hash)
                counted_authors |= self._manifests[manifest.hash].authors
        organisations = tuple(
            replace(organisation, instances=self._instances(organisation, body, counted_hashes, counted_authors))
            for organisation in listed
        )
        redactions = self.redactions()
        content_hash = _content_hash(body, organisations, redactions)
        return Charter(body.name, body.version, body.federation, organisations, content_hash, redactions)

    def redactions(self) -> Redactions:
        """Returns what the orders of redaction in all valid versions say together (R5.10)."""
        orders = {version: order for version in self._charters if (order := self._documents[version].order)}
        of_line = [orders.pop(version) for version in self.charter_chain() if version in orders] if orders else []
        return Redactions.of(of_line, orders.values())

    def new_order(self, document: Document) -> Optional[Order]:
        """Returns the order of redaction in a version, unless it is only copied from the version
        before. That one must be known."""
        if document.order is None or document.body["version"] == 1:
            return None
        before = self._documents[bytes.fromhex(document.body["previous"])]
        return None if document.order == before.order else document.order

    def _outsiders(self, charter: CharterBody) -> list[Organisation]:
        """Returns the organisations that only a competing charter lists. What they sign is void,
        but it is stored and passed on, since others may have seen it (R4.6)."""
        outsiders = {}
        for version in sorted(self._charters):  # so that all nodes take the same of several listings
            for organisation in self._charters[version].organisations:
                if charter.organisation(organisation.name) is None:
                    outsiders[organisation.name] = organisation
        return [replace(outsiders[name], scopes=(), dois=(), has_left=True) for name in sorted(outsiders)]

    def manifest(self, organisation: str) -> Optional[Document]:
        """Returns the manifest of `organisation` that is in effect, or None."""
        counted = self.counted_manifests(organisation)
        return counted[-1] if counted else None

    def manifests(self, organisation: str) -> list[Document]:
        """Returns the valid manifests of an organisation, of all lines. Later ones win."""
        return [manifest.document for manifest in self._ranked(organisation)]

    def counted_manifests(self, organisation: str) -> list[Document]:
        """Returns those of the `manifests` that the organisation's newest roots have signed."""
        ranked = self._ranked(organisation)
        newest_version = ranked[-1].signed_in if ranked else 0
        if not newest_version:
            return []
        return [manifest.document for manifest in ranked if manifest.signed_in == newest_version]

    def _instances(
        self, organisation: Organisation, charter: CharterBody, counted: Collection[bytes], authors: Collection[bytes]
    ) -> tuple[Instance, ...]:
        """Returns the instances that any manifest lists, each as the newest of these describes it.
        `counted` has the manifests of all organisations that count, and `authors` their keys."""
        manifests = self.manifests(organisation.name)
        newest: dict[str, Instance] = {}
        for manifest in manifests:
            for instance in self._manifests[manifest.hash].instances:
                # A manifest that does not count must not name a Rucio: users' queries would go
                # there, even if the instance's keys are revoked.
                newest[instance.name] = instance if manifest.hash in counted else replace(instance, rucio=None)

        keys_by_instance: dict[str, list[InstanceKey]] = {}
        for name, key in self._listed_keys(manifests, counted, authors):
            if organisation.has_left:  # then the charter says where its logs end, and no manifest
                key = key._replace(ends=charter.closed.get(key.key, ()))
            keys_by_instance.setdefault(name, []).append(key)

        instances = []
        for name, keys in sorted(keys_by_instance.items()):
            # The last key is the one in use, so valid keys follow revoked ones.
            revoked_first = sorted(keys, key=lambda key: key.ends is None)
            instances.append(replace(newest[name], keys=tuple(revoked_first)))
        return tuple(instances)

    def _listed_keys(
        self, manifests: Sequence[Document], counted: Collection[bytes], authors: Collection[bytes]
    ) -> list[_ListedKey]:
        """Returns each key that one organisation's `manifests` name, as it is in effect, in the
        order of their last mention."""
        keys: dict[bytes, _ListedKey] = {}
        for manifest in manifests:
            for instance in self._manifests[manifest.hash].instances:
                for key in instance.keys:
                    if manifest.hash in counted:  # only the one in effect revokes
                        ends = key.ends if manifest is manifests[-1] else None
                    elif key.author in authors:
                        continue  # a manifest that does not count takes no key from anybody
                    else:
                        ends = ()  # revoked from its start
                    keys.pop(key.key, None)  # so that it moves to the end
                    keys[key.key] = _ListedKey(instance.name, key._replace(ends=ends))
        return list(keys.values())

    def _ranked(self, organisation: str) -> list[_RankedManifest]:
        """Returns an organisation's manifests, the winning one last. Newer root keys win, then the
        greater number, then the smaller hash."""
        last_versions: dict[Organisation, int] = {}
        for version, charter_hash in enumerate(self.charter_chain(), 1):
            listing = self._charters[charter_hash].organisation(organisation)
            if listing is not None:
                last_versions[listing] = version

        ranked = []
        for hash_, body in sorted(self._manifests.items(), reverse=True):  # the sort below keeps this order in a tie
            if body.organisation == organisation:
                document = self._documents[hash_]
                versions = (version for listing, version in last_versions.items() if has_signed(document, listing))
                ranked.append(_RankedManifest(max(versions, default=0), document))
        return sorted(ranked, key=lambda manifest: (manifest.signed_in, manifest.document.body["number"]))


def _verified_signatures(
    document: Document, authority: _Authority, already_stored: Collection[bytes], verify: Verify
) -> dict[bytes, bytes]:
    """Returns the valid signatures of `document` that are new here, by root keys that may sign."""
    signatures = {}
    for root, signature in document.signatures.items():
        may_sign = root in authority.deciding or root in authority.named
        if may_sign and root not in already_stored and verify(root, document.kind, document.signed, signature):
            signatures[root] = signature
    return signatures


def _content_hash(charter: CharterBody, organisations: Iterable[Organisation], redactions: Redactions) -> bytes:
    """Returns the value of `Charter.hash`."""
    content = []
    for organisation in organisations:
        # The order of a set differs between processes, so the root keys are listed apart.
        content.append((charter.version, replace(organisation, roots=frozenset()), sorted(organisation.roots)))
    return digest(repr(content).encode() + redactions.digest)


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
