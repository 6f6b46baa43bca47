"""Founds a federation, invites others, and joins one.

Each step does only what is missing. So a procedure that was interrupted can be run again.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, Optional

from nsync.clocks import wall_ms
from nsync.core.charter import amendments, documents, prefixes, requests, roots, splits
from nsync.core.charter.documents import CHARTER, Document
from nsync.core.charter.invitation import SECRET_BYTES, Invitation
from nsync.core.charter.known_documents import KnownDocuments
from nsync.errors import ConfigError, NsyncError
from nsync.federation import stored
from nsync.federation.admission import Admission, member_of
from nsync.federation.instance_files import InstanceFiles
from nsync.federation.instance_setup import InstanceSetup, SiteOptions, Wishes, wishes
from nsync.federation.signing import Signing, check_competing, sign
from nsync.federation.stored import DocumentState
from nsync.instance import config, saved_charter
from nsync.instance.config import egress_proxy
from nsync.instance.dialogue import Dialogue
from nsync.rucio_access.host.engine import get_engine
from nsync.rucio_bridge.capture import triggers
from nsync.store import join_requests, migrations
from nsync.store.sql.transactions import writing

FEDERATION = "opendata"
"""Names a new federation if its founder does not."""


class Joined(NamedTuple):
    """Describes this instance after it has founded or joined a federation."""

    instance: str
    federation: str
    others: Sequence[str]
    """Names the other member organisations."""
    signed: Sequence[DocumentState]
    files: InstanceFiles
    is_heir: bool = False
    new_keys: Sequence[Path] = ()
    """The private keys that were made on this host."""


def found(
    given: SiteOptions,
    signing: Signing,
    dialogue: Dialogue,
    federation: Optional[str] = None,
    removed_dois: Sequence[str] = (),
) -> Joined:
    """Founds a federation with this Rucio as its first instance. If it is in one already, changes
    its address and proposes other prefixes. Raises ConfigError."""
    site = InstanceSetup(given.directory, dialogue)
    known = site.known()
    site.wanted = wishes(known, given)
    stored.require_present(known, site.wanted.organisation)
    organisation, made = site.wanted.organisation, list[Document]()
    if not len(known):
        if removed_dois:
            raise ConfigError("there is no charter here yet, so no prefix can be removed; leave out --remove-doi")
        made.append(documents.new_charter(federation or FEDERATION, [site.organisation(signing)]))
    elif known.member(organisation) is None:
        raise ConfigError(f"this Rucio belongs to the federation {known.charter().name!r}, without {organisation}")
    elif federation not in (None, known.charter().name):
        dialogue.warn(f"the federation stays {known.charter().name!r}: --federation only names a new one")
    amended = _other_prefixes(known, site.wanted, removed_dois) if len(known) else []
    made += [*amended, *_manifest(known, site, made)]
    check_competing(known, amended, organisation, signing, dialogue)
    site.preview(known, bool(amended))
    signed = sign(known, made, signing, site.files.root, dialogue)
    site.decide_public(known)
    site.decide_mirrors(known)
    site.advise_limit(known)
    site.install()
    saved = stored.save(site.engine, signed, site.files.key, checked=known)
    site.report_new_pin(known, saved)
    return _outcome(site, saved, made)


def invite() -> Invitation:
    """Returns a new invitation, with which other organisations can ask this node to join."""
    me = config.read().me
    newest = stored.known(get_engine()).charter_chain()[-1]
    invitation = Invitation(me.url, newest, secrets.token_bytes(SECRET_BYTES), me.tls)
    with writing(get_engine()) as connection:
        join_requests.invite(connection, invitation.secret, wall_ms())
    return invitation


def join(invited: Invitation, given: SiteOptions, signing: Signing, dialogue: Dialogue) -> Joined:
    """Joins the federation of an invitation, and waits until enough members have approved. A member
    changes to the invitation's line of charters. Raises ConfigError, and TransportError if the
    inviting node does not answer."""
    site = InstanceSetup(given.directory, dialogue)
    admission = Admission(invited, site.known, egress_proxy(), dialogue)
    mine, theirs = site.known(), admission.fetch()
    is_again = bool(len(mine)) and mine.federation == theirs.federation
    # An organisation that only its own line has admitted asks for the same again.
    is_left_out = is_again and mine.anchor is not None and theirs.member(mine.anchor.organisation) is None
    own = mine if is_left_out else theirs
    site.wanted = wishes(own, given)
    stored.require_present(theirs, site.wanted.organisation)
    if is_again:
        _confirm_line(mine, theirs, dialogue)
    elif site.wanted.name == site.wanted.organisation and roots.heir_of(theirs, site.wanted.name):
        # Under the old name, the replicas at the old storage would be taken for this Rucio's own.
        raise ConfigError(f"the instance of an heir needs a name of its own; add --name {site.wanted.name}-heir")
    entry = _entry(own, site, signing)
    amended = _other_prefixes(theirs, site.wanted) if member_of(theirs, entry) else []
    made = [*amended, *_manifest(own, site, [])]
    check_competing(theirs, amended, site.wanted.organisation, signing, dialogue)
    site.preview(theirs, bool(amended))
    signed = sign(theirs, made, signing, site.files.root, dialogue)
    site.decide_public(theirs)
    site.decide_mirrors(theirs)
    site.advise_limit(theirs)
    admission.request(theirs, entry, site.wanted.url)  # nothing has changed here if this is refused
    _leave_own_federation(site, theirs)
    site.install()
    theirs = admission.wait(theirs, entry)
    assert theirs.anchor is not None
    anchor = theirs.anchor._replace(organisation=site.wanted.organisation)
    known = stored.save(site.engine, [*theirs, *signed], site.files.key, anchor)
    if splits.unsettled_lines(known):
        dialogue.warn("this invitation is too old to decide between the lines of the charter; ask for a new one")
    with suppress(NsyncError):  # the node sends them too
        admission.send(known)
    if not amended and _other_prefixes(known, site.wanted):
        raise ConfigError(
            f"the members have approved an earlier request of {site.wanted.organisation}, with other prefixes; run this"
            " again to propose the missing ones"
        )
    return _outcome(site, known, made)


# ---- the steps


def _confirm_line(mine: KnownDocuments, theirs: KnownDocuments, dialogue: Dialogue) -> None:
    """Asks before this instance leaves its line of charters, and names who is concerned."""
    if mine.charter_chain()[-1] in theirs.charter_chain():
        return
    for member in mine.lines.versions[mine.charter_chain()[-1]].present:
        there = theirs.member(member.name)
        if there is None or there.has_left:
            dialogue.warn(f"{member.name} is not a member on the line of this invitation")
        elif there.roots != member.roots:
            roots = ", ".join(sorted(root.hex() for root in there.roots))
            dialogue.warn(f"{member.name} has OTHER ROOT KEYS on the line of this invitation: {roots}")
    dialogue.confirm(
        f"Leave version {mine.charter().version} of the charter for version {theirs.charter().version} of another"
        " line? You then trust the inviting member about who the members are."
    )


def _entry(known: KnownDocuments, site: InstanceSetup, signing: Signing) -> dict[str, Any]:
    """Returns the charter's entry for the organisation. One that joins again, as after a restore,
    needs no root key here if its root keys have listed the key of this instance."""
    member, listed = known.member(site.wanted.organisation), known.charter().by_name(site.wanted.name)
    me = None if listed is None else listed.with_key(site.node_key().public)
    if member is None or me is None or me.is_closed or signing.roots or site.files.root.exists():
        entry = site.organisation(signing)
    else:
        entry = site.organisation(Signing(tuple(sorted(root.hex() for root in member.roots))))
    return entry if member is None or entry["dois"] else {**entry, "dois": [*member.dois]}


def _other_prefixes(known: KnownDocuments, wanted: Wishes, removed_dois: Sequence[str] = ()) -> list[Document]:
    """Returns the next charter, without signatures, if a member wants other prefixes; none
    otherwise. Raises ConfigError if it could never be valid."""
    entry = prefixes.entry_with(known, wanted.organisation, wanted.scopes, wanted.dois, removed_dois)
    if entry is None:
        return []
    charter = amendments.charter_with(known, [entry])
    try:
        requests.check_version(known, charter)
    except ConfigError as error:
        raise ConfigError(f"{error}. Choose another prefix; 'nsync charter show' lists those that are taken") from error
    return [charter]


def _manifest(known: KnownDocuments, site: InstanceSetup, charter: Sequence[Document]) -> list[Document]:
    """Returns the next manifest of the organisation, without signatures; none if nothing changes.
    `charter` is the first one, if there is none yet."""
    wanted = site.wanted
    if charter:
        federation = documents.charter_body(charter[0]).federation
        return [_checked(documents.new_manifest(federation, wanted.organisation, 1, [site.instance(federation)]))]
    before = amendments.instance_entries(known, wanted.organisation).get(wanted.name)
    entry = site.instance(known.federation, before)
    return [] if entry == before else [_checked(amendments.manifest_with(known, wanted.organisation, entry))]


def _checked(manifest: Document) -> Document:
    """Raises ConfigError if a manifest could never be valid, before anybody is asked to sign it."""
    documents.manifest_body(manifest)
    return manifest


def _outcome(site: InstanceSetup, known: KnownDocuments, made: Sequence[Document]) -> Joined:
    mine, charter = site.wanted.organisation, known.charter()
    if any(
        proposal.document.hash == document.hash
        for proposal in known.proposals
        for document in made
        if document.kind == CHARTER
    ):
        site.dialogue.note(
            "The prefixes stay as they are until enough members have approved. Your node notifies them, and they run"
            f" 'nsync approve {mine}'"
        )
    others = [
        organisation.name
        for organisation in charter.organisations
        if organisation.name != mine and not organisation.has_left
    ]
    is_heir = roots.heir_of(known, mine) is not None
    return Joined(
        site.wanted.name, charter.name, others, stored.states(known, made), site.files, is_heir, site.new_keys
    )


def _leave_own_federation(site: InstanceSetup, theirs: KnownDocuments) -> None:
    """Makes the nsync tables anew if this Rucio is alone in a federation of its own. Raises
    ConfigError if it is not alone."""
    mine = site.known()
    if not len(mine) or mine.federation == theirs.federation:
        return
    charter = mine.charter()
    others = [
        organisation.name
        for organisation in charter.organisations
        if organisation.instances and organisation.name != site.wanted.organisation
    ]
    if others:
        raise ConfigError(
            f"this Rucio shares the federation {charter.name!r} with {', '.join(others)}; leave it first: 'nsync leave'"
            " and 'nsync bridge remove --tables'"
        )
    site.dialogue.note(f"the federation {charter.name!r}, in which {site.wanted.name} was alone, ends")
    triggers.remove_live(site.engine)
    migrations.drop(site.engine)
    saved_charter.anchor_file(site.files.key).unlink(missing_ok=True)
