"""`nsync key`: gives an instance another key, and closes the old one.

What needs Rucio is imported when a command runs. Rucio reads its configuration at import, and
`--help` needs none.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Optional

import click

from nsync import exit_codes, files
from nsync.cli.federation.signing import JSON, Signing, known_here, print_states, save, sign, signs
from nsync.cli.inputs import forms
from nsync.cli.output import settings_in_force, warn
from nsync.core.charter import amendments, documents
from nsync.core.charter.amendments import Ends
from nsync.core.charter.charter import Place, author_id
from nsync.core.charter.documents import Document
from nsync.errors import ConfigError
from nsync.failpoints import failpoint
from nsync.signing import SigningKey

if TYPE_CHECKING:
    from sqlalchemy import Engine

    from nsync.node.config import Settings

ANSWER_S_MAX = 60.0
"""How long to wait for the peers before an old key is closed."""
POLL_S = 0.5


@click.group()
def key() -> None:
    """Give this instance another key."""


@key.command()
@click.option("--stolen", is_flag=True, help="Of the old key, only what this database has signed stays valid.")
@click.option(
    "--keep",
    "kept",
    type=forms.PLACE,
    multiple=True,
    help="Another end up to which the old key is valid; may be repeated.",
)
@signs
@JSON
def rotate(stolen: bool, kept: tuple[Place, ...], signing: Signing, json_: bool) -> None:
    """Make a new key for this instance, and close the old one.

    The running node uses the new key within seconds. The old one is closed when every peer has all
    that it signed. If a peer does not answer, it stays open, and the same command closes it later.

    With --stolen it is closed at once. The command shows each branch of its log first. Exit codes:
    0 done, 1 failed, 3 the old key is still open.
    """
    settings = settings_in_force()
    from nsync.rucio_bridge.host.engine import get_engine

    engine, me = get_engine(), settings.me
    _warn_of_unknown(engine, kept)
    if kept and not stolen:
        _keep(engine, settings, kept, signing, json_)
        return
    key_file = files.behind_links(settings.key_file)
    fresh_file = key_file.with_name(f"{key_file.name}.new")
    old = [one.key for one in me.keys if one.ends is None and one.key != settings.key.public]
    if stolen or fresh_file.exists() or not old:
        if not fresh_file.exists():
            SigningKey.generate().save(fresh_file)
        fresh = SigningKey.load(fresh_file)
        old = [one.key for one in me.keys if one.ends is None and one.key != fresh.public]
        known = known_here(engine)
        entry = amendments.instance_entry(known, me.name, me.organisation)
        new = documents.key_entry(known.federation, me.name, fresh)
        entry["keys"] = [*(one for one in entry["keys"] if one["key"] != new["key"]), new]
        if stolen:
            _show_branches(engine, settings, old)
            amendments.close_keys(entry, old, _ends(engine, settings, old, signed_here=True), kept)
        made = amendments.manifest_with(known, me.organisation, entry)
        print_states(save(engine, sign(known, [made], signing, settings.root_key)), [made], json_)
        files.take_place(fresh_file, key_file)
        failpoint("key-replaced")
        click.echo(f"{settings.key_file} is the new key; nodes on other machines need this file too", err=True)
        if signing.imported is not None and not stolen:
            click.echo("the old key is still open; close it with the same command, and --export again", err=True)
            raise SystemExit(exit_codes.UNFINISHED)
        signing = signing._replace(yes=True)  # it was asked for above
    if not stolen:
        _close_when_silent(engine, settings, old, signing, json_)


def _close_when_silent(engine: Engine, settings: Settings, old: Sequence[bytes], signing: Signing, json_: bool) -> None:
    """Closes the keys `old` as soon as the node uses another one and all peers have their whole
    logs."""
    click.echo("waiting until every peer has all that the old key signed", err=True)
    silent = await_peers(engine, settings, {author_id(one) for one in old})
    if silent is not None:
        click.echo(f"the old key stays open: {silent}. Close it later with the same command", err=True)
        raise SystemExit(exit_codes.UNFINISHED)
    closed: Optional[Ends] = None
    while (ends := _ends(engine, settings, old)) != closed:  # a node may have used the old key until now
        known = known_here(engine)
        entry = amendments.instance_entry(known, settings.me.name, settings.me.organisation)
        amendments.close_keys(entry, old, ends)
        made: Document = amendments.manifest_with(known, settings.me.organisation, entry)
        print_states(save(engine, sign(known, [made], signing, settings.root_key)), [made], json_)
        closed = ends
        time.sleep(POLL_S)


def await_peers(engine: Engine, settings: Settings, authors: Collection[bytes]) -> Optional[str]:
    """Waits until every peer answers, and has reported the whole logs of `authors`. Returns who has
    not, or None."""
    from nsync.daemon import KEY_CHECK_S
    from nsync.store.peers import peer_table
    from nsync.store.peers.peer_progress import peer_progress
    from nsync.store.transaction import Transaction

    time.sleep(KEY_CHECK_S)  # the node may still sign with the old key
    end = time.monotonic() + ANSWER_S_MAX
    names = {one.name for one in settings.charter.instances if not one.is_closed} - {settings.me.name}
    while True:
        with engine.connect() as connection:
            branches = Transaction(connection, settings.charter).branches
            have = {
                record.name
                for record in peer_table.load(connection)
                if not record.failures and peer_progress(connection, branches, authors, record.heads).state == "same"
            }
        if names <= have:
            return None
        if time.monotonic() > end:
            return f"{', '.join(sorted(names - have))} did not answer for {ANSWER_S_MAX:g} s, or lacks a part"
        time.sleep(POLL_S)


def _keep(engine: Engine, settings: Settings, places: Sequence[Place], signing: Signing, json_: bool) -> None:
    """Lets closed keys of this instance count up to more ends."""
    known = known_here(engine)
    entry = amendments.instance_entry(known, settings.me.name, settings.me.organisation)
    if not any("ends" in one for one in entry["keys"]):
        raise ConfigError(f"{settings.me.name} has no closed key, so everything that it signed counts")
    amendments.close_keys(entry, [bytes.fromhex(one["key"]) for one in entry["keys"] if "ends" in one], {}, places)
    made = amendments.manifest_with(known, settings.me.organisation, entry)
    print_states(save(engine, sign(known, [made], signing, settings.root_key)), [made], json_)


def _show_branches(engine: Engine, settings: Settings, keys: Sequence[bytes]) -> None:
    """Prints the branches of the logs that `keys` signed, and which of them stay valid."""
    from nsync.admin.reports.branch_ends import branch_ends

    with engine.connect() as connection:
        for public in keys:
            for one in branch_ends(connection, settings.charter, author_id(public)):
                click.echo(str(one), err=True)


def _ends(engine: Engine, settings: Settings, keys: Sequence[bytes], signed_here: bool = False) -> Ends:
    """Returns the ends of the logs that `keys` signed; with `signed_here`, only those that this
    database has signed."""
    from nsync.admin.reports.branch_ends import applied_ends

    with engine.connect() as connection:
        ends = applied_ends(connection, settings.charter, signed_here)
    return {author: ends.get(author, []) for author in map(author_id, keys)}


def _warn_of_unknown(engine: Engine, places: Sequence[Place]) -> None:
    """Warns of each place where no stored segment ends. One may still arrive from a peer."""
    from sqlalchemy import select

    from nsync.store.schema import segment

    with engine.connect() as connection:
        for seq, hash_ in places:
            if not connection.execute(select(1).where(segment.c.last == seq, segment.c.hash == hash_)).first():
                warn(f"no segment here ends at {seq}:{hash_.hex()}; if that is mistyped, --keep keeps nothing")
