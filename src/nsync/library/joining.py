"""Makes a program the founder or a member of a federation.

Each step does only what is missing, so a join can be repeated.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, Optional, SupportsFloat, Union
from urllib.parse import urlsplit

from sqlalchemy import URL, Engine

from nsync.common.files import make_private_folder, with_home, write_atomically
from nsync.common.net import EgressProxy
from nsync.core.charter import amendments, documents, prefixes, splits
from nsync.core.charter.charter import Charter, FederationId, Instance, author_id, organisation_of
from nsync.core.charter.documents import Document
from nsync.core.charter.invitation import Invitation
from nsync.core.charter.known_documents import KnownDocuments
from nsync.errors import ConfigError
from nsync.federation import founding
from nsync.federation.admission import Admission
from nsync.federation.instance_files import InstanceFiles
from nsync.instance.dialogue import Dialogue
from nsync.library import guards, opening
from nsync.library.database import LibraryDatabase
from nsync.library.member_files import files_in, newest_key, sign_and_store
from nsync.signing import SigningKey, verify
from nsync.store import documents as stored
from nsync.store import federation_id
from nsync.store.peer_log import PeerLog
from nsync.store.sql.transactions import writing
from nsync.transport import clone_check
from nsync.transport.http import tls

LOG = logging.getLogger(__name__)

_JOINED = "joined-at"
"""The file with the address at which the keys of a directory have asked to join."""
_BEGIN_ANEW = "use a new directory and database"


class Applicant(NamedTuple):
    """The arguments of `Namespace.found` and `join` that describe the program."""

    name: str
    url: str
    scopes: Sequence[str]
    dois: Sequence[str]
    own_tls: bool


Enter = Callable[[Engine, InstanceFiles, Applicant, EgressProxy], Charter]
"""`found` or `join`, with its further arguments."""


class _Aloud(Dialogue):
    """Logs the steps as warnings, which Python shows by default: the program waits for people."""

    def note(self, text: str) -> None:
        LOG.warning("%s", text)


def open_member(
    directory: Union[str, Path], database_url: Optional[str], me: Applicant, proxy_url: Optional[str], enter: Enter
) -> LibraryDatabase:
    """Makes the program a member by `enter`, unless it is one, and opens its database."""
    _check_types(me)
    files, proxy = files_in(_private_directory(directory)), EgressProxy(proxy_url)
    url = database_url or URL.create("sqlite", database=str(files.directory / "nsync.db"))
    with ExitStack() as stack:
        engine = opening.upgraded_engine(url, stack, signs=True)
        with guards.public_errors(engine):
            charter = enter(engine, files, me, proxy)
        log = PeerLog(engine, charter, verify)
        database = LibraryDatabase(log, SigningKey.load(files.key), directory=files.directory, proxy=proxy)
        database.upgrade()
        database.adopt_documents(organisation_of(me.name))
        database.take_over(stack)
    return database


def _check_types(me: Applicant) -> None:
    for argument, text in (("name", me.name), ("url", me.url)):
        if not isinstance(text, str):
            raise TypeError(f"{argument}={text!r} is not a string")
    if isinstance(me.scopes, str) or isinstance(me.dois, str):
        raise TypeError("scopes and dois are lists of prefixes, such as ['ska.']")


def _private_directory(given: Union[str, Path]) -> Path:
    directory = with_home(Path(given), "nsync.key").resolve()
    try:
        make_private_folder(directory)
    except OSError as error:
        raise ConfigError(f"directory={str(directory)!r} cannot be made: {error.strerror}") from error
    return directory


def found(
    engine: Engine, files: InstanceFiles, me: Applicant, proxy: EgressProxy, federation: Optional[str]
) -> Charter:
    """Founds a federation, or gives its founder another address. Returns the charter as `join`
    does. Raises ConfigError."""
    with engine.connect() as connection:
        known, charter = stored.known(connection), stored.in_effect(connection)
    if charter is None:
        _require_no_join(files)
        if files.key.exists():
            _warn_of_lost_database(files)
        made = founding.first_documents(federation, _organisation(files, me), partial(_instance, files, me, []))
        prefixes.check_added(None, documents.charter_body(made[0]).organisations[0])
    else:
        if federation not in (None, charter.name):
            raise ConfigError(f"this database belongs to another federation, {charter.name!r}; {_BEGIN_ANEW}")
        _require_same_member(charter, me, _stored_key(charter, files))
        if (manifest := _manifest(known, files, me)) is None:
            return charter
        clone_check.require_original(engine, files.make_key().public, proxy)
        made = [manifest]

    with writing(engine) as connection:
        federation_id.require(connection, (charter or documents.charter_body(made[0])).federation, _BEGIN_ANEW)
        sign_and_store(connection, files, made)
        return charter or stored.put_in_effect(connection, organisation_of(me.name))


def joining_by(invitation: str, wait_s: float, stopped: Optional[Future[None]] = None) -> Enter:
    """Returns `join` with these arguments. Raises TypeError and ConfigError."""
    if not isinstance(invitation, str):
        raise TypeError(f"invitation={invitation!r} is not the text that invite() returns")
    if not isinstance(wait_s, SupportsFloat):
        raise TypeError(f"wait={wait_s!r} is not a number of seconds; math.inf waits until the approval")
    return partial(join, invited=Invitation.read(invitation), wait_s=wait_s, stopped=stopped)


def _organisation(files: InstanceFiles, me: Applicant) -> dict[str, Any]:
    return founding.organisation_entry(organisation_of(me.name), [files.make_root().public.hex()], me.scopes, me.dois)


def join(
    engine: Engine,
    files: InstanceFiles,
    me: Applicant,
    proxy: EgressProxy,
    invited: Invitation,
    wait_s: float,
    stopped: Optional[Future[None]] = None,
) -> Charter:
    """Joins, unless this has joined by the same invitation and with the same address before.
    Raises ConfigError, and TransportError if it can be tried again.

    Returns the charter in effect. If there was one before, it is still that one: the new documents
    are only stored, and the caller adopts them (`adopt_documents`).
    """
    with engine.connect() as connection:
        known, charter = stored.known(connection), stored.in_effect(connection)
    if charter is not None:
        _require_same_member(charter, me, _stored_key(charter, files))
        # The history of the charter can split into competing lines, between which an invitation
        # decides. So there is nothing to do only if this one is on the own line, and no other line
        # waits for a decision.
        is_settled = invited.charter in known.charter_chain() and not splits.unsettled_lines(known)
        if is_settled and _manifest(known, files, me) is None:
            return charter
        clone_check.require_original(engine, files.make_key().public, proxy)

    organisation, root = organisation_of(me.name), files.make_root()
    entry = _organisation(files, me)
    admission = Admission(invited, mine=lambda: known, proxy=proxy, dialogue=_Aloud(), wait_s=wait_s, stopped=stopped)
    theirs = admission.fetch()
    _require_same_federation(engine, charter, theirs)
    if (namesake := theirs.member(organisation)) is not None and root.public not in namesake.roots:
        raise ConfigError(
            f"name={me.name!r}: the federation has such a member with other root keys; give the directory with which"
            " it has joined, or another name"
        )

    manifest = _manifest(theirs, files, me)  # before the request, since it checks the arguments
    if charter is None and namesake is not None and manifest is None:
        _warn_of_lost_database(files)
    admission.request(theirs, entry, me.url)
    if charter is None:
        write_atomically(files.directory / _JOINED, f"{invited.url}\n")
    theirs = admission.wait(theirs, entry)
    if manifest is not None:  # only now, since it is refused until the charter lists its organisation
        theirs, refused = theirs.with_documents([manifest.with_signature(root)], verify)
        if refused:
            raise ConfigError("; ".join(refused))
    _require_same_member(theirs.charter(), me, files.make_key())
    admission.send(theirs)

    with writing(engine) as connection:
        stored.store(connection, theirs)
        return charter or stored.put_in_effect(connection, organisation)


def _require_no_join(files: InstanceFiles) -> None:
    if (files.directory / _JOINED).exists():
        raise ConfigError(
            f"the keys in {files.directory} have asked to join a federation, so found() would start a second one; call"
            " join() again, or give found() another directory"
        )


def _warn_of_lost_database(files: InstanceFiles) -> None:
    LOG.warning(
        "%s has keys already, but the database is new. Is the database URL right? If the old database is lost, gossip"
        " until the peers have brought its data, and call rotate_key()",
        files.directory,
    )


def _stored_key(charter: Charter, files: InstanceFiles) -> SigningKey:
    if not files.key.exists():
        raise ConfigError(
            f"this database is a member's, whose keys are not in {files.directory}; give its own, or {_BEGIN_ANEW}"
        )
    return newest_key(charter, files)


def _require_same_federation(engine: Engine, charter: Optional[Charter], theirs: KnownDocuments) -> None:
    if charter is not None and charter.federation != theirs.federation:
        raise ConfigError(
            f"this database belongs to another federation; {_BEGIN_ANEW}. If this directory has asked to join before,"
            " keep the directory, and move only the database away (by default its files nsync.db*)"
        )
    with engine.connect() as connection:
        federation_id.require(connection, theirs.federation, _BEGIN_ANEW)


def _require_same_member(charter: Charter, me: Applicant, key: SigningKey) -> None:
    listed, member = charter.by_author(author_id(key.public)), charter.organisation(organisation_of(me.name))
    if listed is None or member is None or listed.name != me.name:
        raise ConfigError(
            f"name={me.name!r}: no manifest lists the key in this directory under that name; do the name,"
            " the directory and the database belong together?"
        )
    if missing := sorted({*me.scopes}.difference(member.scopes) | {*me.dois}.difference(member.dois)):
        raise ConfigError(f"{member.name} was admitted without the prefixes {', '.join(missing)}; leave them out")


def _manifest(known: KnownDocuments, files: InstanceFiles, me: Applicant) -> Optional[Document]:
    """Returns the next manifest, without signatures; None if the program is listed as it is."""
    before = amendments.instance_entries(known, organisation_of(me.name)).get(me.name)
    entry = _instance(files, me, [] if before is None else before["keys"], known.federation)
    if entry == before:
        return None
    for other in known.charter().instances:
        if other.url == entry["url"] and other.name != me.name and not other.is_closed:
            raise ConfigError(f"url={me.url!r} is that of {other.name}; give the address at which this program listens")
    manifest = amendments.manifest_with(known, organisation_of(me.name), entry)
    documents.manifest_body(manifest)
    return manifest


def _instance(files: InstanceFiles, me: Applicant, keys: list[Any], federation: FederationId) -> dict[str, Any]:
    """Returns the manifest's entry for the program. `keys` are those that it lists already."""
    if not _is_url(me.url):
        raise ConfigError(f"url={me.url!r} should be https://HOST[:PORT][/PATH], with a port from 1 to 65535")
    if (reason := tls.why_not_called(Instance(me.name, me.url, ()))) is not None:
        raise ConfigError(f"url={me.url!r}: {reason}")
    key = documents.key_entry(federation, me.name, files.make_key())
    if all(listed["key"] != key["key"] for listed in keys):
        keys = [*keys, key]
    entry: dict[str, Any] = {"name": me.name, "url": me.url.rstrip("/"), "keys": keys}
    if me.url.startswith("https://") and me.own_tls:
        entry["tls"] = [files.make_certificate().hex()]
    return entry


def _is_url(text: str) -> bool:
    try:
        url = urlsplit(text)
        return url.scheme in ("http", "https") and bool(url.hostname) and url.port != 0
    except ValueError:
        return False
