"""`nsync init`, `nsync invite` and `nsync join`: found a federation, and let others join it.

What needs Rucio is imported when a command runs. Rucio reads its configuration at import, and
`--help` needs none.
"""

from __future__ import annotations

import asyncio
import re
import secrets
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from itertools import takewhile
from pathlib import Path
from typing import Any, Optional, TypeVar

import click

from nsync.cli.federation.instance_setup import InstanceSetup, Wishes, wishes
from nsync.cli.federation.signing import JSON, Signing, print_states, save, sign, signs, tell
from nsync.cli.inputs import forms
from nsync.cli.output import FILE, as_json, settings_in_force, warn
from nsync.core.charter import amendments, documents, prefixes
from nsync.core.charter.charter import Organisation
from nsync.core.charter.documents import CHARTER, Document
from nsync.core.charter.invitation import SECRET_BYTES, Invitation
from nsync.core.charter.known_documents import KnownDocuments
from nsync.errors import ConfigError, TransportError
from nsync.signing import verify

POLL_S = 2.0
"""How often a newcomer looks whether he is admitted."""
TRIES = 3
"""How often a newcomer asks a node that does not answer. It may be restarting."""

_OPTION = re.compile(r"--[a-z]{2,}(=.*)?")
"""A word that is an option, although perhaps a mistyped one."""

T = TypeVar("T")


class _JoinCommand(click.Command):
    """Takes the pieces of an invitation as one argument. A shell splits it where a mail has wrapped
    it, and a piece may begin with a hyphen."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        options = [one for one in self.get_params(ctx) if isinstance(one, click.Option)]
        has_value = {flag: not one.is_flag for one in options for flag in one.opts}
        first = 0
        while first < len(args) and args[first].startswith("-"):
            first += 2 if has_value.get(args[first]) else 1
        pieces = list(takewhile(lambda one: one not in has_value and not _OPTION.fullmatch(one), args[first:]))
        if pieces:
            args = [*args[:first], " ".join(pieces), *args[first + len(pieces) :]]
        return super().parse_args(ctx, args)


def _describes_site(command: Callable[..., Any]) -> Callable[..., Any]:
    """Adds the options that describe an instance."""
    for option in (
        click.option("--service", is_flag=True, help="Afterwards start the node as a service of systemd."),
        click.option("--serve", is_flag=True, help="Afterwards run the node here, as 'nsync serve' does."),
        click.option(
            "--dir",
            "directory",
            type=click.Path(file_okay=False, path_type=Path),
            help="Where the keys are kept. Default: the directory nsync beside rucio.cfg.",
        ),
        click.option("--rucio", type=forms.URL, help="The address of your Rucio server, for users of other instances."),
        click.option(
            "--certificate", type=FILE, help="With --proxy: its certificate in PEM, if no authority has signed it."
        ),
        click.option("--proxy", "by_proxy", is_flag=True, help="Your web proxy answers at --url, and does TLS."),
        click.option("--listen", type=forms.ADDRESS, help="Where the node listens. Default: the port of --url."),
        click.option(
            "--name",
            type=forms.NEW_INSTANCE,
            help="The name of this instance. Default: the first scope, without its dot.",
        ),
        click.option(
            "--doi", "dois", multiple=True, type=forms.DOI_PREFIX, help="A prefix of your DOIs; may be repeated."
        ),
        click.option(
            "--scope",
            "scopes",
            multiple=True,
            type=forms.SCOPE_PREFIX,
            help="A prefix of your scopes; may be repeated.",
        ),
        click.option("--url", type=forms.URL, help="Where other instances reach your node: https://HOST[:PORT]."),
    ):
        command = option(command)
    return command


@click.command()
@_describes_site
@click.option(
    "--federation", type=forms.TITLE, default="opendata", show_default=True, help="The name of the new federation."
)
@click.option(
    "--remove-doi", "removed_dois", type=forms.NAME, multiple=True, help="A prefix of DOIs to give up; may be repeated."
)
@signs
@JSON
def init(
    federation: str,
    removed_dois: tuple[str, ...],
    directory: Optional[Path],
    serve: bool,
    service: bool,
    signing: Signing,
    json_: bool,
    **described: Any,
) -> None:
    """Found a federation, with this Rucio as its first instance.

    Makes the keys and the TLS certificate, the section [nsync] of rucio.cfg, and the nsync tables
    and triggers. Shows first what others will see, and asks. To join an existing federation, use
    'nsync join'.

    Run it again to change the address, or to add prefixes with --scope and --doi. More than half of
    the members must approve other prefixes. Exit codes: 0 done or proposed, 1 failed.
    """
    site = InstanceSetup(directory)
    known = site.known()
    site.wanted = wishes(known, **described)
    organisation, made = site.wanted.organisation, list[Document]()
    if not len(known):
        if removed_dois:
            raise ConfigError("there is no charter here yet, so no prefix can be removed; leave out --remove-doi")
        made.append(documents.new_charter(federation, [site.organisation(signing)]))
    elif known.charter().organisation(organisation) is None:
        raise ConfigError(f"this Rucio belongs to the federation {known.charter().name!r}, without {organisation}")
    elif federation != known.charter().name and _was_given("federation"):
        warn(f"the federation stays {known.charter().name!r}: --federation only names a new one")
    amended = _other_prefixes(known, site.wanted, removed_dois) if len(known) else []
    made += [*amended, *_manifest(known, site, made)]
    site.preview(known, bool(amended))
    signed = sign(known, made, signing, site.files.root)
    site.install()
    known = save(site.engine, signed)
    _finish(site, known, made, json_)
    site.start(serve, service)


@click.command()
@JSON
def invite(json_: bool) -> None:
    """Print the line by which other organisations join the federation.

    It is valid for seven days, and several organisations can use it. Whoever has it can ask to
    join. You decide with 'nsync approve'. Exit codes: 0 done, 1 failed.
    """
    settings = settings_in_force()
    from nsync.clocks import wall_ms
    from nsync.rucio_bridge.host.engine import get_engine
    from nsync.store import documents as stored
    from nsync.store import join_requests
    from nsync.store.sql.transactions import writing

    with writing(get_engine()) as connection:
        newest = stored.known(connection).charter_chain()[-1]
        line = Invitation(settings.me.url, newest, secrets.token_bytes(SECRET_BYTES), settings.me.tls)
        join_requests.invite(connection, line.secret, wall_ms())
    if json_:
        as_json({"invitation": str(line)})
    else:
        click.echo(f"nsync join '{line}' --url https://YOUR-HOST --scope YOUR-PREFIX.")


@click.command(cls=_JoinCommand)
@click.argument("invitation", type=forms.NAME)
@_describes_site
@signs
@JSON
def join(
    invitation: str,
    directory: Optional[Path],
    serve: bool,
    service: bool,
    signing: Signing,
    json_: bool,
    **described: Any,
) -> None:
    """Join the federation that INVITATION names, with this Rucio.

    Sets up this Rucio as 'nsync init' does, asks the member who invited you, and waits until enough
    members have approved. You can stop it meanwhile, and run it again. Copy INVITATION as it stands
    in the mail, also if it is wrapped or quoted. Exit codes: 0 done, 1 failed.
    """
    invited, site = Invitation.read(invitation), InstanceSetup(directory)
    theirs = _fetch(invited)
    site.wanted = wishes(theirs, **described)
    entry = site.organisation(signing)
    amended = _other_prefixes(theirs, site.wanted) if _member(theirs, entry) else []
    made = [*amended, *_manifest(theirs, site, [])]
    site.preview(theirs, bool(amended))
    signed = sign(theirs, made, signing, site.files.root)
    _ask_to_join(invited, theirs, entry, site.wanted)  # nothing has changed here if this is refused
    _leave_own_federation(site, theirs)
    site.install()
    theirs = _await_admission(invited, theirs, entry)
    known = save(site.engine, [*theirs, *signed])
    with suppress(TransportError):  # the node tells it too
        tell(known, [one for one in known.charter().instances if one.url == invited.url])
    _finish(site, known, made, json_)
    if not amended and _other_prefixes(known, site.wanted):
        raise ConfigError(
            f"the members have approved an earlier request of {site.wanted.organisation}, with other prefixes; run this"
            " again to propose the missing ones"
        )
    site.start(serve, service)


# ---- the steps


def _was_given(option: str) -> bool:
    return click.get_current_context().get_parameter_source(option) is not click.core.ParameterSource.DEFAULT


def _other_prefixes(known: KnownDocuments, wanted: Wishes, removed_dois: Sequence[str] = ()) -> list[Document]:
    """Returns the next charter, without signatures, if a member wants other prefixes; none
    otherwise. Raises ConfigError if it could never count."""
    entry = prefixes.entry_with(known, wanted.organisation, wanted.scopes, wanted.dois, removed_dois)
    if entry is None:
        return []
    charter = amendments.charter_with(known, [entry])
    try:
        documents.charter_body(charter)
    except ConfigError as error:
        raise ConfigError(f"{error}. Choose another prefix; 'nsync charter show' lists those that are taken") from error
    return [charter]


def _manifest(known: KnownDocuments, site: InstanceSetup, charter: Sequence[Document]) -> list[Document]:
    """Returns the next manifest of the organisation, without signatures; none if nothing changes.
    `charter` is the first one, if there is none yet."""
    wanted, before = site.wanted, None
    if charter:
        federation = documents.charter_body(charter[0]).federation
        return [_checked(documents.new_manifest(federation, wanted.organisation, 1, [site.instance(federation)]))]
    manifest = known.manifest(wanted.organisation)
    if manifest is not None:
        before = next((one for one in manifest.body["instances"] if one["name"] == wanted.name), None)
    entry = site.instance(known.federation, before)
    return [] if entry == before else [_checked(amendments.manifest_with(known, wanted.organisation, entry))]


def _checked(manifest: Document) -> Document:
    """Raises ConfigError if a manifest could never count, before anybody is asked to sign it."""
    documents.manifest_body(manifest)
    return manifest


def _finish(site: InstanceSetup, known: KnownDocuments, made: Sequence[Document], json_: bool) -> None:
    if made:
        print_states(known, made, json_)
    if not json_:
        if any(one.document.hash == its.hash for one in known.proposals for its in made if its.kind == CHARTER):
            click.echo(
                "The prefixes stay as they are until then. Your node tells the other members, who approve with 'nsync"
                f" approve {site.wanted.organisation}'",
                err=True,
            )
        charter = known.charter()
        others = [one.name for one in charter.organisations if one.name != site.wanted.organisation]
        with_whom = (
            f"with {', '.join(others)}"
            if others
            else "alone here; invite others with 'nsync invite', or join another one with 'nsync join'"
        )
        click.echo(f"{site.wanted.name} is in the federation {charter.name!r}, {with_whom}", err=True)


async def ask(request: Callable[[], Awaitable[T]]) -> T:
    """Returns the answer of another node. Asks again if there is none, since a node restarts when
    documents change."""
    for _ in range(TRIES - 1):
        with suppress(TransportError):
            return await request()
        await asyncio.sleep(POLL_S)
    return await request()


def _fetch(invited: Invitation) -> KnownDocuments:
    """Returns the documents that the inviting member has. Raises ConfigError if they are of another
    federation than the invitation."""
    from nsync.node.config import egress_proxy
    from nsync.transport.http.client import fetch_documents

    texts = asyncio.run(ask(lambda: fetch_documents(invited.url, invited.pins, egress_proxy())))
    found, _ = KnownDocuments().with_documents(map(documents.decode, texts), verify)
    if not len(found) or invited.charter not in found.charter_chain():
        raise ConfigError(f"{invited.url} is not in the federation of this invitation; ask for a new one")
    return found


def _leave_own_federation(site: InstanceSetup, theirs: KnownDocuments) -> None:
    """Makes the nsync tables anew if this Rucio is alone in a federation of its own. Raises
    ConfigError if it is not alone."""
    from nsync.rucio_bridge.capture import triggers
    from nsync.store import migrations

    mine = site.known()
    if not len(mine) or mine.federation == theirs.federation:
        return
    charter = mine.charter()
    others = [one.name for one in charter.organisations if one.instances and one.name != site.wanted.organisation]
    if others:
        raise ConfigError(
            f"this Rucio shares the federation {charter.name!r} with {', '.join(others)}; leave it first: 'nsync leave'"
            " and 'nsync bridge remove --tables'"
        )
    click.echo(f"the federation {charter.name!r}, in which {site.wanted.name} was alone, ends", err=True)
    triggers.remove_live(site.engine)
    migrations.drop(site.engine)


def _ask_to_join(invited: Invitation, theirs: KnownDocuments, entry: dict[str, Any], wanted: Wishes) -> None:
    """Asks the inviting member to admit this organisation, unless it is a member already."""
    from nsync.node.config import egress_proxy
    from nsync.store.join_requests import JoinRequest, encode
    from nsync.transport.http.client import ask_as_stranger

    if _member(theirs, entry) is None:
        request = encode(invited.secret, JoinRequest(entry, wanted.url))
        asyncio.run(ask(lambda: ask_as_stranger(invited.url, invited.pins, "join", request, egress_proxy())))
        click.echo(
            f"{entry['name']} has asked to join. A member approves with 'nsync approve {entry['name']}', and should"
            f" compare your root key by another way: {', '.join(entry['roots'])}",
            err=True,
        )


def _await_admission(invited: Invitation, theirs: KnownDocuments, entry: dict[str, Any]) -> KnownDocuments:
    """Waits until enough members have approved. Returns the documents by which the organisation is
    a member."""
    while _member(theirs, entry) is None:
        time.sleep(POLL_S)
        with suppress(TransportError):
            theirs = _fetch(invited)
    return theirs


def _member(known: KnownDocuments, entry: dict[str, Any]) -> Optional[Organisation]:
    """Returns the organisation as a member; None if it is none yet. Raises ConfigError if somebody
    else has its name."""
    member = known.charter().organisation(entry["name"])
    if member is not None and member.roots.isdisjoint(map(bytes.fromhex, entry["roots"])):
        raise ConfigError(
            f"the federation has a member {entry['name']!r} with other root keys. If it is yours, give its root key"
            " with --root; if not, choose another name"
        )
    return member
