"""`nsync leave`: ends the part of this instance in the federation.

What needs Rucio is imported when the command runs. Rucio reads its configuration at import, and
`--help` needs none.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from nsync.cli.federation.keys import await_peers
from nsync.cli.federation.signing import JSON, Signing, known_here, print_states, save, sign, signs, tell
from nsync.cli.output import settings_in_force
from nsync.core.charter import amendments
from nsync.core.charter.documents import Document
from nsync.errors import ConfigError

if TYPE_CHECKING:
    from nsync.rucio_bridge.bridge import Bridge


@click.command()
@click.option("--forget", is_flag=True, help="First retract everything that this instance has published.")
@signs
@JSON
def leave(forget: bool, signing: Signing, json_: bool) -> None:
    """Leave the federation with this instance.

    What it has published stays with the others, unless you use --forget. Nothing changes in this
    Rucio, except that nothing is captured any more. Let the node run until this command has ended.
    Exit codes: 0 done, 1 failed.
    """
    settings = settings_in_force()
    from nsync.admin.reports.branch_ends import applied_ends
    from nsync.clocks import wall_ms
    from nsync.node.node import bridge_of
    from nsync.rucio_bridge.capture import triggers

    me, bridge = settings.me, bridge_of(settings)
    known = known_here(bridge.engine)
    entry = amendments.instance_entry(known, me.name, me.organisation)
    made: list[Document] = []
    if not all("ends" in one for one in entry["keys"]):
        if forget:
            _require_retraction(bridge)
        if signing.export is None and signing.imported is None:
            signing.keys(settings.root_key)  # fails without a root key, before anything has changed
        if not signing.yes:
            what = "is retracted, and vanishes there" if forget else "stays there"
            click.echo(f"What {me.name} has published {what}.", err=True)
            click.confirm(f"Leave the federation {settings.charter.name!r}?", abort=True)
            signing = signing._replace(yes=True)
        triggers.remove_live(bridge.engine)
        if forget:
            click.echo(f"retracted with {bridge.withdraw(wall_ms())} ops", err=True)
        if (missing := await_peers(bridge.engine, settings, {one.author for one in me.keys})) is not None:
            raise ConfigError(f"not left yet: {missing}. Let the node run, and run this again")
        with bridge.engine.connect() as connection:
            ends = applied_ends(connection, settings.charter)
        amendments.close_keys(entry, [one.key for one in me.keys], ends)
        made.append(amendments.manifest_with(known, me.organisation, entry))
        organisation = settings.charter.organisation(me.organisation)
        if organisation is not None and all(one.is_closed or one.name == me.name for one in organisation.instances):
            made.append(amendments.charter_with(known, [amendments.leaving(known, me.organisation, ends)]))
        known = save(bridge.engine, sign(known, made, signing, settings.root_key))
    tell(known, [one for one in settings.charter.instances if one.name != me.name and not one.is_closed])
    print_states(known, made, json_)
    click.echo(
        f"{me.name} has left. Stop its node ('systemctl disable --now nsync' for the service). 'nsync bridge remove"
        " --tables' removes the rest of nsync",
        err=True,
    )


def _require_retraction(bridge: Bridge) -> None:
    """Raises ConfigError if the bridge would refuse to retract. The triggers are removed before it
    is asked, and an instance that stays must keep them."""
    from nsync.rucio_bridge.host.schema_version import unknown_schema

    with bridge.engine.connect() as connection:
        reason = bridge.publisher.held_back or unknown_schema(connection)
    if bridge.me.is_closed:
        reason = "the key on this host is closed; run this where the newest key of the instance is"
    if reason is not None:
        raise ConfigError(f"nothing is retracted, and {bridge.me.name} has not left: {reason}")
