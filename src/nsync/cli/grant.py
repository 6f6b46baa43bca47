"""`nsync grant`: manages what other instances may do in the scopes of this instance's organisation
(R5.2)."""

from __future__ import annotations

from datetime import datetime, timezone
from typing import TYPE_CHECKING, Any, Optional

import click
from rich.console import Console
from rich.table import Table

from nsync.cli import library, param_types
from nsync.cli.options import examples, json_option
from nsync.cli.output import Terminal, add_row, as_json
from nsync.common import exit_codes
from nsync.common.clocks import wall_ms
from nsync.core.charter.verbs import VERB_SETS
from nsync.core.namespace.ops import VERBS

if TYPE_CHECKING:
    from nsync.federation.grants import ListedGrant


@click.group(epilog=examples("nsync grant add cms atlas.common write", "nsync grant list"))
def grant() -> None:
    """Let other instances write in your organisation's scopes, and show who may do what.

    A grant takes effect when the other instance has received it. When you revoke it, the changes
    that have arrived here stay, and later ones are ignored.

    Exit codes: 0 done, 1 failed, 2 wrong usage.
    """


@grant.command(
    epilog=examples(
        "nsync grant add cms atlas.common write",
        "nsync grant add cms atlas.common write --prefix run3 --until 2099-12-31",
    )
)
@click.argument("instance", type=param_types.NAME)
@click.argument("scope", type=param_types.NAME)
@click.argument("what", nargs=-1, required=True, type=click.Choice([*VERB_SETS, *VERBS]))
@click.option(
    "--prefix", type=param_types.NAME_PREFIX, default="", help="Only for DIDs whose names begin with this text."
)
@click.option(
    "--until",
    type=param_types.FUTURE,
    help="When the grant ends: YYYY-MM-DD[THH:MM[:SS]], in UTC unless +HH:MM follows.",
)
@click.option("--new-scope", is_flag=True, help="Accept a SCOPE that does not exist yet.")
@json_option()
def add(
    instance: str,
    scope: str,
    what: tuple[str, ...],
    prefix: str,
    until: Optional[datetime],
    new_scope: bool,
    json_: bool,
) -> None:
    """Give INSTANCE a permission in SCOPE.

    The permission is read, write, publish or remove, or a single kind of change, such as replica.

    Exit codes: 0 done, 1 failed, 2 wrong usage.
    """
    if prefix.startswith(f"{scope}:"):
        raise click.UsageError(f"--prefix is the beginning of names without their scope: {prefix.partition(':')[2]!r}")
    recorded = library.grants.add(instance, scope, what, Terminal(), prefix, until, new_scope)
    verbs = recorded.grant.verbs
    if json_:
        as_json({"grant": recorded.name, "verbs": verbs})
    else:
        where = f"{scope}, names that begin with {prefix}" if prefix else scope
        end = "" if until is None else f", until {until:%Y-%m-%d %H:%M:%S} UTC"
        click.echo(f"grant {recorded.name}: {instance} may {', '.join(verbs)} in {where}{end}")


@grant.command("list", epilog=examples("nsync grant list"))
@json_option()
def list_(json_: bool) -> None:
    """List the grants of all organisations, and which of them [nsync] mirrors manages."""
    grants = library.grants.listing()
    if json_:
        as_json([_grant_json(grant) for grant in grants])
        return
    table = Table("by", "grant", "to", "scope", "prefix", "verbs", "until", "")
    for listed_grant in grants:
        given, until = listed_grant.recorded.grant, _grant_json(listed_grant)["until"] or ""
        verbs = ", ".join(given.verbs)
        add_row(
            table,
            listed_grant.home,
            listed_grant.recorded.name,
            given.to,
            given.scope,
            given.prefix,
            verbs,
            until,
            _state(listed_grant),
        )
    Console().print(table)
    maintainers = sorted(
        {grant.maintained_by for grant in grants if grant.maintained_by and not grant.recorded.revocations}
    )
    if maintainers:
        click.echo(
            f"automatic: made by [nsync] mirrors at {', '.join(maintainers)}, and revoked if that no longer allows it"
        )
    for given in library.grants.not_renewed(grants):
        click.echo(
            f"revoked by hand, so [nsync] mirrors does not renew it; to give it back: 'nsync grant add {given.to}"
            f" {given.scope} replica'"
        )


def _state(grant: ListedGrant) -> str:
    if grant.recorded.revocations:
        return "revoked by hand" if grant.is_refused else "revoked"
    if grant.recorded.has_ended(wall_ms()):
        return "ended"
    return "automatic" if grant.maintained_by else ""


def _grant_json(grant: ListedGrant) -> dict[str, Any]:
    home, recorded, maintained_by, is_refused = grant
    end = recorded.grant.not_after_ms
    until = None if end is None else datetime.fromtimestamp(end / 1000, timezone.utc).isoformat(timespec="seconds")
    said = {"by": home, "grant": recorded.name, "until": until, "revoked": bool(recorded.revocations)}
    return {**recorded.grant._asdict(), **said, "kept_by": maintained_by, "never_renewed": is_refused}


@grant.command(epilog=examples("nsync grant revoke 3f9c1a7e.12"))
@click.argument("grant", type=param_types.NAME)
@json_option()
def revoke(grant: str, json_: bool) -> None:
    """Revoke GRANT, as 'grant list' names it.

    [nsync] mirrors never renews a grant that you revoke here; 'grant add' restores it.
    """
    given = library.grants.revoke(grant, Terminal())
    if json_:
        as_json({"revoked": grant})
    else:
        click.echo(
            f"grant {grant} is revoked: changes of {given.grant.to} that have arrived here stay; later ones are ignored"
        )


@grant.command(epilog=examples("nsync grant test cms atlas.common:d1 attach"))
@click.argument("instance", type=param_types.NAME)
@click.argument("did", type=param_types.DATA_OR_NAME)
@click.argument("verb", type=click.Choice(VERBS))
@json_option()
def test(instance: str, did: str, verb: str, json_: bool) -> None:
    """Tell whether INSTANCE may make the kind of change VERB to DID, and why.

    DID is SCOPE:NAME, or SCOPE.

    Exit codes: 0 yes, 1 failed, 4 no.
    """
    scope, _, name = did.partition(":")
    ruling = library.grants.ruling(instance, scope, name or None, verb, Terminal())
    if json_:
        as_json({"allowed": ruling.effective, "reason": ruling.reason})
    else:
        click.echo(f"{'yes' if ruling.effective else 'no'}: {ruling.reason}")
    if not ruling.effective:
        raise SystemExit(exit_codes.ATTENTION)
