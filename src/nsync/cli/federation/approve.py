"""`nsync approve`: signs what other organisations ask for: to join, to leave, or other prefixes.

What needs Rucio is imported when the command runs. Rucio reads its configuration at import, and
`--help` needs none.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple, Optional

import click

from nsync.cli.federation.signing import JSON, Signing, known_here, print_states, save, sign, signs
from nsync.cli.inputs import forms, names
from nsync.cli.output import as_json, serve_no_metrics, settings_in_force
from nsync.core.charter import amendments, prefixes
from nsync.core.charter.documents import CHARTER, Document
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.charter.prefixes import ListedEntry
from nsync.errors import ConfigError

if TYPE_CHECKING:
    from nsync.store.join_requests import JoinRequest

ID_DIGITS = 8
"""How many digits of its hash name a proposal. Few proposals are open at one time."""


class Asked(NamedTuple):
    """Holds one change of the charter that waits for approval."""

    entry: ListedEntry
    """The entry of the organisation after it."""
    prefixes: str = ""
    """How it changes the prefixes of a member; empty if somebody joins or leaves."""
    proposal: Optional[str] = None
    """The id of a proposal that has it; None for a request to join."""
    url: Optional[str] = None
    """Where the node of a newcomer will answer."""

    def __str__(self) -> str:
        what = "leave" if "left" in self.entry else f"join, with the scopes {', '.join(self.entry['scopes'])}"
        return f"{self.entry['name']} wants to {self.prefixes or what}"


@click.command()
@click.argument("organisations", type=forms.NAME, nargs=-1)
@click.option(
    "--proposal", type=forms.NAME, metavar="ID", help="Which one to sign, if several change the same organisation."
)
@signs
@JSON
def approve(organisations: Sequence[str], proposal: Optional[str], signing: Signing, json_: bool) -> None:
    """Approve what ORGANISATIONS ask for: to join the federation, to leave it, or other prefixes.

    Shows what you sign, and asks. More than half of the members must approve. Without a name, it
    lists who waits. Exit codes: 0 done, 1 failed.
    """
    if proposal is not None and not organisations:
        raise click.UsageError("--proposal needs the name of the organisation; 'nsync approve' lists both")
    serve_no_metrics()
    root_key = settings_in_force().root_key if organisations else None  # the list needs no key
    from nsync.clocks import wall_ms
    from nsync.rucio_bridge.host.engine import get_engine
    from nsync.store import join_requests

    engine = get_engine()
    known = known_here(engine)
    with engine.connect() as connection:
        waiting = _waiting(known, join_requests.waiting(connection, wall_ms()))
    if root_key is None:
        _print_waiting(known, waiting, json_)
        return
    chosen = [_chosen(waiting, name, proposal) for name in organisations]
    for one in chosen:
        if one.url is not None and not json_:
            click.echo(f"{one.entry['name']} will answer at {one.url}", err=True)
    new = _signed_by_others(known, chosen) or amendments.charter_with(known, [one.entry for one in chosen])
    print_states(save(engine, sign(known, [new], signing, root_key)), [new], json_)


def _waiting(known: KnownDocuments, requests: Mapping[str, JoinRequest]) -> list[Asked]:
    """Returns the requests to join, and what proposals change in the charter, also if they follow
    an older version. Each change stands once."""
    found: dict[tuple[str, str], Asked] = {}
    for document in (one.document for one in known.proposals if one.document.kind == CHARTER):
        changed, words = amendments.changed_in(document, known), prefixes.proposed_changes(document, known)
        for entry in document.body["organisations"]:
            if entry["name"] in changed:
                one = Asked(entry, words.get(entry["name"], ""), document.hash.hex()[:ID_DIGITS])
                found[entry["name"], one.prefixes] = one
    found.update({(name, ""): Asked(one.organisation, url=one.url) for name, one in requests.items()})
    return list(found.values())


def _chosen(waiting: Sequence[Asked], name: str, proposal: Optional[str]) -> Asked:
    """Returns what is approved for the organisation `name`. Raises ConfigError unless that is
    clear."""
    its = [one for one in waiting if one.entry["name"] == name]
    if not its:
        asking = dict.fromkeys(one.entry["name"] for one in waiting)
        raise ConfigError(
            f"{name} asks for nothing; those who do: {names.choices(name, asking) if asking else 'nobody'}"
        )
    chosen = [one for one in its if proposal in (None, one.proposal)]
    if len(chosen) != 1:
        ways = "; ".join(
            f"{one}: 'nsync approve {name}{f' --proposal {one.proposal}' if one.proposal else ''}'" for one in its
        )
        raise ConfigError(f"choose what to approve for {name}. {ways}")
    return chosen[0]


def _signed_by_others(known: KnownDocuments, chosen: Sequence[Asked]) -> Optional[Document]:
    """Returns the next version of the charter that others have signed for one of `chosen`, or None.
    With a version of its own for each, none would get enough signatures."""
    current, wanted = known.charter_chain()[-1].hex(), {(one.entry["name"], one.prefixes) for one in chosen}
    following = [one.document for one in known.proposals if one.document.body.get("previous") == current]
    for document in sorted(following, key=lambda one: (-len(one.signatures), one.hash)):
        words = prefixes.proposed_changes(document, known)
        if wanted.intersection((name, words.get(name, "")) for name in amendments.changed_in(document, known)):
            return document
    return None


def _print_waiting(known: KnownDocuments, waiting: Sequence[Asked], json_: bool) -> None:
    if json_:
        as_json([{**one.entry, "url": one.url, "proposal": one.proposal} for one in waiting])
        return
    for one in waiting:
        which = f"proposal {one.proposal}" if one.prefixes else f"root keys {', '.join(one.entry['roots'])}"
        click.echo(f"{one}; {which}")
    for proposal in amendments.open_proposals(known):
        click.echo("; ".join(proposal.missing))
    if not waiting:
        click.echo("nobody waits for an approval")
