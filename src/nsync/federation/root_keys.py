"""Replaces the root keys of a member (`nsync charter roots`). Each call does the step that is due.

what is found                                   what is signed
the charter lists other root keys               a proposal, or the one that is open already
no new root key has signed a manifest           the manifest in effect, once more
the same, and an old root key was stolen        the last manifest that the operator trusts
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from functools import partial
from pathlib import Path
from typing import Optional

from nsync.core.charter import amendments, roots
from nsync.core.charter.charter import Instance, Organisation
from nsync.core.charter.documents import CHARTER, Document, charter_body, manifest_body
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.charter.prefixes import ListedEntry, entries_of
from nsync.core.charter.quorum import Quorum, roots_of
from nsync.errors import ConfigError, NsyncError
from nsync.federation import stored
from nsync.federation.signing import Signing, check_competing, is_public_key, sign
from nsync.federation.stored import DocumentState
from nsync.instance import config, names
from nsync.instance.config import Settings, egress_proxy
from nsync.instance.dialogue import Dialogue
from nsync.rucio_access.host.engine import get_engine
from nsync.signing import SigningKey, verify
from nsync.store.peer_log import PeerLog
from nsync.transport import restarts
from nsync.transport.http.client import fetch_documents


def replace(
    organisation: str,
    signing: Signing,
    dialogue: Dialogue,
    stolen: bool = False,
    trusted: Optional[str] = None,
    as_heir: bool = False,
) -> list[DocumentState]:
    """Makes `signing.roots` the root keys of `organisation`. `trusted` is the id of the last
    manifest before a theft. `as_heir` says that this organisation owns keys that are given only
    as public keys. Raises ConfigError."""
    settings = config.read()
    heir = _heir(settings, organisation, signing, as_heir)
    stolen = stolen or roots.awaits_review(stored.known(get_engine()), organisation)
    if stolen:  # the thief may have cut this node off, by revoking its key or changing its address
        _fetch_from_peers(settings, dialogue)
    known = stored.known(get_engine())
    new_roots = set(signing.public_keys())
    states = []

    # The first step: a charter with the new keys.
    needs_proposal = _member(known, organisation).roots != new_roots
    if needs_proposal:
        entry = roots.entry_with_roots(known, organisation, new_roots, heir, stolen)
        charter = _open_proposal(known, entry, as_heir) or amendments.charter_with(known, [entry])
        proposal = _sign_proposal(settings, known, organisation, charter, signing, dialogue)
        known = stored.save(get_engine(), [proposal], settings.key_file, checked=known)
        states += stored.states(known, [proposal])

    # The second step: a manifest by the new keys. It follows at once if this vote was enough.
    member = _member(known, organisation)
    if member.roots != new_roots:
        dialogue.note(_after_proposal(settings, organisation, signing, heir))
    elif needs_proposal and signing.imported is not None and roots.needs_manifest(known, organisation):
        # The imported file has only the charter.
        dialogue.note("A new root key must still sign a manifest: run this command again, with --export.")
    else:
        # The charter that has just taken effect may be the first to record the theft.
        stolen = stolen or roots.awaits_review(known, organisation)
        made = _after_theft(settings, known, member, trusted, dialogue) if stolen else _same_manifest(known, member)
        signed = sign(known, made, signing, settings.root_key, dialogue)
        known = stored.save(get_engine(), signed, settings.key_file)
        states += stored.states(known, made)
        _report_end(settings, member, stolen, dialogue)

    if stolen:  # for the same reason as above, this does not rely on the node
        stored.send(known, _peers(settings), dialogue)
    return states


def _member(known: KnownDocuments, organisation: str) -> Organisation:
    member = known.member(organisation)
    if member is None:
        unknown = names.no_member(known.charter(), organisation)
        raise ConfigError(
            unknown
            or f"{organisation} is admitted only on another line of the charter, which competes with the one that this "
            "node follows"
        )
    if member.has_left:
        raise ConfigError(f"{organisation} has left the federation, or was expelled, so nobody can take it over")
    return member


# ---- the vote


def _sign_proposal(
    settings: Settings,
    known: KnownDocuments,
    organisation: str,
    charter: Document,
    signing: Signing,
    dialogue: Dialogue,
) -> Document:
    """Returns `charter`, signed by the new keys that are here and by the own root key. Raises
    ConfigError if the new keys are unfit."""
    new_roots, proposer = set(signing.public_keys()), settings.me.organisation
    members = known.current_version().present
    for member in members:
        if member.name != organisation and member.roots & new_roots:
            raise ConfigError(f"--root names a root key of {member.name}; make a new one: 'nsync charter keygen FILE'")

    # The new keys only show that somebody has them. The vote is cast by a present root key.
    voting = signing
    if _default_root(settings) in roots_of(members):
        voting = signing._replace(roots=(*signing.roots, str(settings.root_key)))
    signs_here = signing.export is None and signing.imported is None
    if signs_here:
        key_files = [root for root in voting.roots if not is_public_key(root)]
        _require_vote(organisation, new_roots, roots_of(members), charter, key_files)

    ((_, with_new_roots),) = roots.replacements(known, charter)
    roots.require_same_manifest(known, with_new_roots)
    dialogue.warn(roots.warning(organisation))
    if organisation != proposer and roots.heir_in(entries_of(charter)[organisation]) is None:
        dialogue.note(f"This proposal names no heir. If {proposer} takes {organisation} over, add --heir.")
    check_competing(known, [charter], proposer, signing, dialogue)
    (signed,) = sign(known, [charter], voting, settings.root_key, dialogue)

    # While other votes are missing, the owner of the new keys can still add his signature.
    if Quorum.of_charter(charter_body(signed), known.lines.versions).is_reached(signed):
        roots.require_usable(known, signed, with_new_roots)
    return signed


def _heir(settings: Settings, organisation: str, signing: Signing, as_heir: bool) -> Optional[str]:
    """Returns the own organisation if it takes over another one: with --heir, or because a new root
    key of that one is given as a file. Returns None otherwise. Raises ConfigError."""
    if organisation == settings.me.organisation:
        if as_heir:
            raise ConfigError(f"{organisation} cannot be its own heir; leave out --heir")
        return None
    has_private_key = not all(map(is_public_key, signing.roots))
    return settings.me.organisation if as_heir or has_private_key else None


def _default_root(settings: Settings) -> Optional[bytes]:
    return SigningKey.load(settings.root_key).public if settings.root_key.exists() else None


def _open_proposal(known: KnownDocuments, entry: ListedEntry, needs_heir: bool) -> Optional[Document]:
    """Returns the stored proposal that makes just this change, whatever it says of a theft. Unless
    it `needs_heir`, it may also name any heir."""
    may_differ = (roots.STOLEN,) if needs_heir else (roots.HEIR, roots.STOLEN)
    must_match = {field: value for field, value in entry.items() if field not in may_differ}
    for proposal in known.proposals:
        if proposal.document.kind != CHARTER:
            continue
        # The version is built again with the proposal's own remarks. An equal hash then shows that
        # the proposal changes nothing else.
        proposed = entries_of(proposal.document).get(entry["name"], {})
        remarks = {field: proposed[field] for field in may_differ if field in proposed}
        if amendments.charter_with(known, [{**must_match, **remarks}]).hash == proposal.document.hash:
            return proposal.document
    return None


def _require_vote(
    organisation: str,
    new_roots: Collection[bytes],
    deciding: frozenset[bytes],
    charter: Document,
    key_files: Collection[str],
) -> None:
    """Raises ConfigError if no member would have signed. Nodes do not store such a proposal."""
    signers = {*charter.signatures, *(SigningKey.load(Path(file)).public for file in key_files)}
    if deciding.isdisjoint(signers):
        options = " ".join(f"--root {root.hex()}" for root in sorted(new_roots))
        if roots.STOLEN in entries_of(charter)[organisation]:
            options += " --stolen"
        raise ConfigError(
            "a proposal needs the present root key of a member, and root.key here is not one. Move your root key to "
            "root.key, or add --export FILE if that key is offline. If it is lost, ask another member to run the line "
            f"below, and then run your command again:\n  nsync charter roots {organisation} {options}"
        )


def _after_proposal(settings: Settings, organisation: str, signing: Signing, heir: Optional[str]) -> str:
    vote = f"The other members vote with 'nsync approve {organisation}'."
    if heir is not None:
        return (
            f"{vote} Then get an invitation with 'nsync invite', and start an instance of {organisation}"
            " (docs/operator/ending.md):\n  nsync join INVITATION --sidecar DATABASE --url URL --name"
            f" {organisation}-heir --root {signing.roots[0]} --mirrors all --serve"
        )
    if organisation != settings.me.organisation:
        return f"The owner of the new key now runs the same command, with the key's file as --root. {vote}"
    return f"{vote} Then run this command again to finish."


# ---- the first manifest of the new keys


def _same_manifest(known: KnownDocuments, member: Organisation) -> list[Document]:
    return [amendments.manifest_with(known, member.name)] if roots.needs_manifest(known, member.name) else []


def _after_theft(
    settings: Settings, known: KnownDocuments, member: Organisation, trusted: Optional[str], dialogue: Dialogue
) -> list[Document]:
    """Returns the manifest that undoes all that the thief has listed; none if it is in effect."""
    # The id is the whole hash, since the thief could make a manifest with the same beginning.
    by_id = {manifest.hash.hex(): manifest for manifest in known.manifests(member.name)}
    if trusted is None or trusted not in by_id:
        for manifest in by_id.values():
            dialogue.note(_described(manifest))
        raise ConfigError(
            f"whoever has stolen the root key may have signed some of these manifests of {member.name}. Find the last "
            "one that is right, and run this command again with --stolen --trust ID"
        )
    if member.name == settings.me.organisation and settings.me.author not in manifest_body(by_id[trusted]).authors:
        raise ConfigError(
            f"--trust {trusted}: that manifest lacks the key of this instance, so all that the key has signed would "
            "lose its effect. Choose a later one"
        )
    made, in_effect = roots.manifest_after_theft(known, member, by_id[trusted]), known.manifest(member.name)
    is_same = in_effect is not None and in_effect.body["instances"] == made.body["instances"]
    return [] if is_same and not roots.needs_manifest(known, member.name) else [made]


def _described(manifest: Document) -> str:
    lines = [f"ID {manifest.hash.hex()}: {amendments.title(manifest)}"]
    for instance in manifest_body(manifest).instances:
        lines.append(f"  {instance.name} at {instance.url!r}, Rucio at {instance.rucio or 'no address'}")
        lines += [f"    TLS pin {pin.hex()}" for pin in instance.tls]
        lines += [f"    key {key.key.hex()} {key.state_text()}" for key in instance.keys]
    return "\n".join(lines)


def _report_end(settings: Settings, member: Organisation, stolen: bool, dialogue: Dialogue) -> None:
    dialogue.note(f"The root keys of {member.name} are {', '.join(sorted(root.hex() for root in member.roots))}.")
    if member.name != settings.me.organisation:
        return
    if _default_root(settings) not in member.roots:
        dialogue.note(f"Give the new key as --root to each command that signs, or move it to {settings.root_key}.")
    if stolen:
        dialogue.note(f"If the thief could read {settings.key_file} too, run 'nsync key rotate --stolen' now.")


def _peers(settings: Settings) -> list[Instance]:
    foreign = (instance for instance in settings.charter.instances if instance.organisation != settings.me.organisation)
    return [instance for instance in foreign if not instance.is_closed]


def _fetch_from_peers(settings: Settings, dialogue: Dialogue) -> None:
    peer_log = PeerLog(get_engine(), settings.charter, verify)

    async def fetch(peer: Instance) -> None:
        request = partial(fetch_documents, peer.url, peer.tls, egress_proxy())
        try:
            peer_log.learn(await restarts.ask(request, restarts.SHORT_WAIT_S, dialogue.note))
        except NsyncError as error:
            dialogue.warn(f"{peer.name} may have newer manifests, and does not answer: {error}")

    async def fetch_all() -> None:
        await asyncio.gather(*map(fetch, _peers(settings)))

    asyncio.run(fetch_all())
