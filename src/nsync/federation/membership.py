"""Founds a federation, invites others, and joins one.

Each step does only what is missing. So a procedure that was interrupted can be run again.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from shlex import quote
from typing import Any, NamedTuple, Optional

from nsync.core.charter import amendments, departures, documents, in_words, prefixes, requests, roots, splits
from nsync.core.charter.charter import author_id
from nsync.core.charter.documents import CHARTER, Document
from nsync.core.charter.invitation import Invitation
from nsync.core.charter.known_documents import KnownDocuments
from nsync.errors import ConfigError, NsyncError
from nsync.federation import founding, stored
from nsync.federation.admission import Admission, member_of
from nsync.federation.instance_files import InstanceFiles
from nsync.federation.instance_setup import InstanceSetup
from nsync.federation.setup_options import DesiredSetup, SiteOptions, desired_setup
from nsync.federation.signing import Signing, check_competing, sign
from nsync.federation.stored import DocumentState
from nsync.instance import config, saved_charter
from nsync.instance.config import egress_proxy
from nsync.instance.dialogue import Dialogue
from nsync.rucio_access.host.engine import get_engine
from nsync.rucio_bridge.capture import triggers
from nsync.store import migrations
from nsync.store.sql.transactions import writing


class Joined(NamedTuple):
    """Describes this instance after it has founded or joined a federation."""

    instance: str
    federation: str
    others: Sequence[str]
    """The names of the other member organisations."""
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
    site.desired = desired_setup(known, given, has_documents=bool(len(known)))
    organisation = site.desired.organisation
    stored.require_present(known, organisation)

    next_charter: list[Document] = []
    if len(known):
        _check_membership(known, organisation, federation, dialogue)
        next_charter = _other_prefixes(known, site.desired, removed_dois)
        made = [*next_charter, *_manifest(known, site)]
    elif removed_dois:
        raise ConfigError("there is no charter here yet, so no prefix can be removed; leave out --remove-doi")
    else:
        made = _first_documents(site, federation, site.organisation(signing))

    # The operator sees what will be shared before he signs, and signs before Rucio is changed.
    check_competing(known, next_charter, organisation, signing, dialogue)
    site.preview(known, changes_prefixes=bool(next_charter))
    signed = sign(known, made, signing, site.files.root, dialogue)
    _decide_options(site, known)
    site.install()  # it makes the table for the documents
    saved = stored.save(site.engine, signed, site.files.key, checked=known)
    stored.record_key(site.engine, site.desired.name, site.node_key().public)
    site.report_new_pin(known, saved)
    return _outcome(site, saved, made)


def invite() -> Invitation:
    """Returns a new invitation, with which other organisations can ask this node to join."""
    settings = config.read()
    with writing(get_engine()) as connection:
        return founding.invite(connection, settings.me)


def join(invited: Invitation, given: SiteOptions, signing: Signing, dialogue: Dialogue) -> Joined:
    """Joins the federation of an invitation, and waits until enough members have approved. A member
    changes to the invitation's line of charters. Raises ConfigError, and TransportError if the
    inviting node does not answer."""
    site = InstanceSetup(given.directory, dialogue)
    admission = Admission(invited, site.known, egress_proxy(), dialogue)
    mine, theirs = site.known(), admission.fetch()
    is_same_federation = bool(len(mine)) and mine.federation == theirs.federation
    # An organisation that only its own line has admitted asks for the same again.
    is_left_out = is_same_federation and mine.anchor is not None and theirs.member(mine.anchor.organisation) is None
    describing_me = mine if is_left_out else theirs
    site.desired = desired_setup(describing_me, given, has_documents=bool(len(mine)))
    stored.require_present(theirs, site.desired.organisation)
    if is_same_federation:
        _confirm_line(mine, theirs, dialogue)
    else:
        _require_new_name_for_heir(theirs, site.desired)

    site.require_unused_key(theirs)
    entry = _entry(describing_me, site, signing)
    next_charter = _other_prefixes(theirs, site.desired) if member_of(theirs, entry) else []
    made = [*next_charter, *_manifest(describing_me, site)]
    check_competing(theirs, next_charter, site.desired.organisation, signing, dialogue)
    site.preview(theirs, changes_prefixes=bool(next_charter))
    if member_of(theirs, entry) is None:
        members = ", ".join(member.name for member in theirs.current_version().present)
        asking = f"You are asking to join the federation {theirs.charter().name!r} of {members}:"
        dialogue.note("\n".join([asking, *in_words.organisation(entry)]))
    signed = sign(theirs, made, signing, site.files.root, dialogue)
    _decide_options(site, theirs)

    # The request comes first, so that Rucio is unchanged if it is refused.
    admission.request(theirs, entry, site.desired.url)
    _leave_own_federation(site, theirs)
    # A node that is started before the approval would fill the new tables from these files.
    if len(earlier := saved_charter.read(site.files.key)) and earlier.federation != theirs.federation:
        saved_charter.discard(site.files.key)
    site.install()
    # The manifest can be stored only with a charter that lists its organisation.
    admitting = admission.wait(theirs, entry)
    known = _store_and_send(site, admission, admitting, signed)
    if not is_same_federation and theirs.charter().key_of(author_id(site.node_key().public)) is not None:
        dialogue.note(
            f"This database lacks the log that was signed earlier as {site.desired.name}. The node fetches it, and "
            "all members may then report 'branched-log'. To end that, run 'nsync key rotate' when the peers are up "
            "to date."
        )
    if not next_charter and _other_prefixes(known, site.desired):
        raise ConfigError(
            f"the members have approved an earlier request of {site.desired.organisation}, with other prefixes; run"
            " this again to propose the missing ones"
        )
    return _outcome(site, known, made)


# ---- the steps


def _first_documents(site: InstanceSetup, federation: Optional[str], organisation: dict[str, Any]) -> list[Document]:
    """Returns the documents that found a federation. The key folder may be that of an earlier one.
    Only its founder gets the same one again, if he repeats his command and has not left."""
    earlier = saved_charter.read(site.files.key)
    if not earlier.lines.versions:
        return founding.first_documents(federation, organisation, site.instance)
    name, after = earlier.charter().name, earlier.document(earlier.federation).body.get(founding.AFTER)
    is_repeated = founding.first_charter(federation, organisation, after).hash == earlier.federation
    staying = departures.staying(earlier)
    if not is_repeated or organisation["name"] not in staying:
        after = earlier.federation.hex()
        site.dialogue.note(f"This founds a new federation. The keys in {site.files.directory} were used in {name!r}.")
    elif others := sorted(staying - {organisation["name"]}):
        site.dialogue.warn(
            f"the same root key and options create the earlier federation {name!r} again, so nodes of "
            f"{', '.join(others)} that still run will exchange data with this one. For a new federation, add "
            f"--federation {quote(f'{name}-2')}"
        )
    return founding.first_documents(federation, organisation, site.instance, after)


def _check_membership(known: KnownDocuments, organisation: str, federation: Optional[str], dialogue: Dialogue) -> None:
    """Raises ConfigError if the federation of this Rucio lacks `organisation`. Warns if the
    operator has given the federation another name."""
    if known.member(organisation) is None:
        raise ConfigError(f"this Rucio belongs to the federation {known.charter().name!r}, without {organisation}")
    if federation not in (None, known.charter().name):
        dialogue.warn(f"the federation stays {known.charter().name!r}: --federation only names a new one")


def _require_new_name_for_heir(theirs: KnownDocuments, desired: DesiredSetup) -> None:
    # Under the old name, the replicas at the old storage would be taken for this Rucio's own.
    if desired.name == desired.organisation and roots.heir_of(theirs, desired.name):
        raise ConfigError(f"the instance of an heir needs a name of its own; add --name {desired.name}-heir")


def _decide_options(site: InstanceSetup, known: KnownDocuments) -> None:
    """Asks the questions whose answers `site.install` writes into rucio.cfg."""
    site.decide_public(known)
    site.decide_mirrors(known)
    site.decide_guests(known)
    site.decide_istape(known)


def _store_and_send(
    site: InstanceSetup, admission: Admission, admitting: KnownDocuments, signed: Sequence[Document]
) -> KnownDocuments:
    """Stores the documents that admit the organisation, together with those `signed` here, and
    sends them to the inviting member. Returns all that are stored."""
    assert admitting.anchor is not None
    anchor = admitting.anchor._replace(organisation=site.desired.organisation)
    known = stored.save(site.engine, [*admitting, *signed], site.files.key, anchor)
    stored.record_key(site.engine, site.desired.name, site.node_key().public)
    if splits.unsettled_lines(known):
        site.dialogue.warn(
            "the charter has split into competing lines of versions, and this invitation is too old to decide "
            "between them; ask for a new one"
        )
    with suppress(NsyncError):  # the node sends them too
        admission.send(known)
    return known


def _confirm_line(mine: KnownDocuments, theirs: KnownDocuments, dialogue: Dialogue) -> None:
    """Asks before this instance leaves its line of charters, and names who is concerned."""
    if mine.charter_chain()[-1] in theirs.charter_chain():
        return
    for member in mine.current_version().present:
        there = theirs.member(member.name)
        if there is None or there.has_left:
            dialogue.warn(f"{member.name} is not a member in the charter that this invitation names")
        elif there.roots != member.roots:
            roots = ", ".join(sorted(root.hex() for root in there.roots))
            dialogue.warn(f"{member.name} has OTHER ROOT KEYS in the charter that this invitation names: {roots}")
    dialogue.confirm(
        f"Leave version {mine.charter().version} of the charter for version {theirs.charter().version} of another "
        "line, which competes with yours? You then trust the inviting member about who the members are."
    )


def _entry(known: KnownDocuments, site: InstanceSetup, signing: Signing) -> dict[str, Any]:
    """Returns the charter's entry for the organisation. One that joins again, as after a restore,
    needs no root key here if its root keys have listed the key of this instance."""
    member = known.member(site.desired.organisation)
    instance = known.charter().by_name(site.desired.name)
    me = None if instance is None else instance.with_key(site.node_key().public)
    if member is None:
        return site.organisation(signing)

    is_key_valid = me is not None and not me.is_closed
    has_root_here = bool(signing.roots) or site.files.root.exists()
    if is_key_valid and not has_root_here:  # `site.organisation` would make a new root key
        signing = Signing(tuple(sorted(root.hex() for root in member.roots)))
    entry = site.organisation(signing)
    if not entry["dois"]:
        entry["dois"] = list(member.dois)
    return entry


def _other_prefixes(known: KnownDocuments, desired: DesiredSetup, removed_dois: Sequence[str] = ()) -> list[Document]:
    """Returns the next charter, without signatures, if a member wants other prefixes; none
    otherwise. Raises ConfigError if it could never be valid."""
    entry = prefixes.entry_with(known, desired.organisation, desired.scopes, desired.dois, removed_dois)
    if entry is None:
        return []
    charter = amendments.charter_with(known, [entry])
    try:
        requests.check_version(known, charter)
    except ConfigError as error:
        raise ConfigError(f"{error}. Choose another prefix; 'nsync charter show' lists those that are taken") from error
    return [charter]


def _manifest(known: KnownDocuments, site: InstanceSetup) -> list[Document]:
    """Returns the next manifest of the organisation, without signatures; none if nothing
    changes."""
    desired = site.desired
    before = amendments.instance_entries(known, desired.organisation).get(desired.name)
    entry = site.instance(known.federation, before)
    return [] if entry == before else [_checked(amendments.manifest_with(known, desired.organisation, entry))]


def _checked(manifest: Document) -> Document:
    """Raises ConfigError if a manifest could never be valid, before anybody is asked to sign it."""
    documents.manifest_body(manifest)
    return manifest


def _outcome(site: InstanceSetup, known: KnownDocuments, made: Sequence[Document]) -> Joined:
    """Describes the instance at the end, and says if a change of its prefixes waits for votes."""
    organisation, charter = site.desired.organisation, known.charter()
    made_charters = {document.hash for document in made if document.kind == CHARTER}
    if any(proposal.document.hash in made_charters for proposal in known.proposals):
        site.dialogue.note(
            "The prefixes stay as they are until enough members have approved. Your node notifies them, and they run"
            f" 'nsync approve {organisation}'"
        )
    present = [member.name for member in charter.organisations if not member.has_left]
    return Joined(
        instance=site.desired.name,
        federation=charter.name,
        others=[name for name in present if name != organisation],
        signed=stored.states(known, made),
        files=site.files,
        is_heir=roots.heir_of(known, organisation) is not None,
        new_keys=site.new_keys,
    )


def _leave_own_federation(site: InstanceSetup, theirs: KnownDocuments) -> None:
    """Drops the triggers and nsync's tables if this Rucio is alone in a federation of its own, so
    that it can join another one. Raises ConfigError if it is not alone."""
    mine = site.known()
    if not len(mine) or mine.federation == theirs.federation:
        return
    charter = mine.charter()
    other_members = [
        organisation.name
        for organisation in charter.organisations
        if organisation.instances and organisation.name != site.desired.organisation
    ]
    if other_members:
        raise ConfigError(
            f"this Rucio shares the federation {charter.name!r} with {', '.join(other_members)}; leave it first:"
            " 'nsync leave' and 'nsync bridge remove --tables'"
        )
    site.dialogue.note(f"the federation {charter.name!r}, in which {site.desired.name} was alone, ends")
    triggers.remove_live(site.engine)
    migrations.drop(site.engine)
    saved_charter.discard(site.files.key)
