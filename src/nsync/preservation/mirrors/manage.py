"""Adds a mirror, or changes one: checks what was typed, shows what it would copy, and asks."""

from __future__ import annotations

import math
import re
import time
from collections.abc import Mapping
from itertools import count
from typing import NamedTuple, Optional

from rucio.common.schema import get_schema_value

from nsync.clocks import wall_ms
from nsync.errors import ConfigError
from nsync.failpoints import failpoint
from nsync.instance import names
from nsync.instance.dialogue import Dialogue
from nsync.preservation.copies import selection
from nsync.preservation.mirrors import listing, mirror_choice, plan, progress, rules, tables, targets, visibility
from nsync.preservation.mirrors.listing import MirrorHost, MirrorReport
from nsync.preservation.mirrors.plan import MirrorPlan
from nsync.preservation.mirrors.tables import LEFT_OUT, Mirror, MirrorChoice
from nsync.rucio_bridge.database import RucioDatabase, RucioTransaction
from nsync.rucio_bridge.host.naming_rules import is_valid
from nsync.rucio_bridge.host.release import worded
from nsync.rucio_bridge.host.sidecar import is_sidecar
from nsync.store.sql.transactions import retried
from nsync.wording import choices, size

LISTING_S_MAX = 10.0
"""Limits how long the command waits for the node to find the datasets of new containers."""
SILENT_RULES_MAX = 50
"""Says how many rules are made without a word. They take a few seconds."""
STEM_CHARS_MAX = 48
"""Says how much of a DID a name takes that is made from it."""


class MirrorRequest(NamedTuple):
    """Holds what the operator has typed. For a mirror that exists, None leaves a value as it is."""

    data: tuple[str, ...] = ()
    organisation: Optional[str] = None
    scope: Optional[str] = None
    filter: Optional[str] = None
    rse_expression: Optional[str] = None
    budget: Optional[float] = None
    """Limits the bytes; infinite for no limit."""
    is_rare_first: Optional[bool] = None
    name: Optional[str] = None
    account: Optional[str] = None
    activity: Optional[str] = None


class AddedMirror(NamedTuple):
    """Says what `add` has done."""

    report: MirrorReport
    is_new: bool
    added: int
    """Says how many datasets it has taken."""


def add(host: MirrorHost, request: MirrorRequest, dialogue: Dialogue) -> AddedMirror:
    """Stores a mirror, and makes its rules. The same request again finds that mirror, and makes the
    rules that are missing. Raises ConfigError."""
    if is_sidecar():
        raise ConfigError(
            "a sidecar has no storage and no daemons, so it mirrors nobody; add the mirror at an instance with a Rucio"
            " of its own"
        )
    database, shared_expression = host
    _await_listing(database)
    with database.reading() as tx:
        planned = _plan(tx, request)
        is_new, added = not planned.mirror.revision, len(planned.added)
        if added or planned.mirror != tables.mirrors(tx.connection).get(planned.mirror.name):
            _show(tx, planned, shared_expression, dialogue)
            question = f"{'Add' if is_new else 'Change'} mirror {planned.mirror.name}?"
        else:
            question = None
    if question is not None:
        dialogue.confirm(question)
    while not _store(database, planned):
        with database.reading() as tx:
            planned = _plan(tx, request)
    failpoint("mirror-stored")
    _make_rules(database, planned.mirror, dialogue)
    with database.reading() as tx:
        mirror = listing.named(tx.connection, planned.mirror.name)
        return AddedMirror(listing.report(tx, mirror, shared_expression), is_new, added)


def _await_listing(database: RucioDatabase) -> None:
    end = time.monotonic() + LISTING_S_MAX
    while time.monotonic() < end:
        with database.quick_read() as tx:
            if not (mirror_choice.is_unlisted(tx) and listing.node_runs(tx.connection)):
                return
        time.sleep(0.1)


@retried
def _store(database: RucioDatabase, planned: MirrorPlan) -> bool:
    with database.writing_known_rucio("no mirror is added") as tx:
        return plan.store(tx, planned)


def _make_rules(database: RucioDatabase, mirror: Mirror, dialogue: Dialogue) -> None:
    """Makes the rules, and after each transaction leaves the write lock free for as long."""
    with database.quick_read() as tx:
        dids = rules.wanted(tx.connection, mirror)
    if len(dids) > SILENT_RULES_MAX:
        dialogue.note(f"making {len(dids)} rules. If you stop this command, the node makes the rest")
    while dids:
        began = time.monotonic()
        rules.make_some(database, mirror, dids)
        time.sleep(time.monotonic() - began if dids else 0)


# ---- what was typed


def _plan(tx: RucioTransaction, request: MirrorRequest) -> MirrorPlan:
    mirror = _mirror(tx, request)
    targets.rses(tx, mirror.rse_expression)
    if mirror.activity is not None and not is_valid("activity", mirror.activity):
        known = get_schema_value("ACTIVITY").get("enum", ())
        raise ConfigError(f"this Rucio has no activity {mirror.activity!r}; it has {choices(mirror.activity, known)}")
    planned = plan.plan(tx, mirror, mirror_choice.chosen(tx, mirror.choice), anew=True)
    if not mirror.revision and planned.after and not planned.added:
        raise ConfigError(
            f"no dataset fits into {size(mirror.budget or 0)}: the smallest has"
            f" {size(min(one.cost for one in planned.after.values()))}; raise --budget"
        )
    return planned


def _mirror(tx: RucioTransaction, request: MirrorRequest) -> Mirror:
    """Returns the mirror as it is to be: a stored one with its changes, or a new one."""
    known, choice = tables.mirrors(tx.connection), _choice(tx, request)
    if (mirror := _existing(known, request, choice)) is None:
        if request.name is not None and (request.rse_expression is None or choice is None):
            raise ConfigError(
                f"a new mirror needs data and --rse, and there is no mirror {request.name!r} to change; this instance"
                f" has {choices(request.name, known)}"
            )
        if choice is None:
            raise ConfigError("say what to mirror: DIDs or DOIs, --organisation, --scope, --filter or --rare")
        if request.rse_expression is None:
            raise ConfigError("say where to keep the copies: --rse takes an RSE, or an expression")
        mirror = Mirror(request.name or _free_name(choice, known), choice, request.rse_expression)
    if mirror.is_ending:
        raise ConfigError(f"mirror {mirror.name} is being removed; run 'nsync mirror remove {mirror.name}' first")
    given = {key: getattr(request, key) for key in ("account", "activity", "is_rare_first")}
    mirror = mirror._replace(**{key: value for key, value in given.items() if value is not None})
    if request.budget is not None:
        mirror = mirror._replace(budget=None if math.isinf(request.budget) else int(request.budget))
    return mirror


def _existing(known: Mapping[str, Mirror], request: MirrorRequest, choice: Optional[MirrorChoice]) -> Optional[Mirror]:
    """Returns the mirror that has the name, or without a name the same data at the same RSEs."""
    if request.name is None:
        is_meant = (choice, request.rse_expression)
        return next((one for one in known.values() if (one.choice, one.rse_expression) == is_meant), None)
    found = known.get(request.name)
    if found and (
        choice not in (None, MirrorChoice(), found.choice) or request.rse_expression not in (None, found.rse_expression)
    ):
        raise ConfigError(
            f"mirror {found.name} is for {found.choice} at {found.rse_expression}, which cannot be changed; choose"
            " another --name"
        )
    return found


def _choice(tx: RucioTransaction, request: MirrorRequest) -> Optional[MirrorChoice]:
    """Returns which data are meant; None if the request does not say."""
    organisation, scope = request.organisation, request.scope
    if organisation is not None and (unknown := names.no_member(tx.charter, organisation)):
        raise ConfigError(unknown)
    if scope is not None:
        if unknown := names.no_scope(tx.connection, tx.charter, scope):
            raise ConfigError(unknown)
        home = tx.charter.home(scope := selection.common_scope(tx, scope))
        if home is None:
            raise ConfigError(f"scope {scope} is outside the prefixes of all members, so it has no public data")
        if organisation not in (None, home.name):
            raise ConfigError(f"scope {scope} belongs to {home.name}, not to {organisation}; leave out --organisation")
    dids = tuple(sorted({one.did for one in selection.resolve(tx, request.data)}))
    choice = MirrorChoice(dids, organisation, scope, request.filter)
    return choice if choice != MirrorChoice() or request.is_rare_first else None


def _free_name(choice: MirrorChoice, known: Mapping[str, Mirror]) -> str:
    stem = choice.dids[0].name if choice.dids else choice.scope or choice.organisation or choice.filter or "rare"
    stem = re.sub("[^A-Za-z0-9._]+", "-", stem)[:STEM_CHARS_MAX].strip("-._") or "mirror"
    return next(name for number in count(1) if (name := stem if number == 1 else f"{stem}-{number}") not in known)


# ---- what it would do


def _show(tx: RucioTransaction, planned: MirrorPlan, shared_expression: str, dialogue: Dialogue) -> None:
    """Tells the operator what he is about to agree to. Raises ConfigError if it cannot work."""
    mirror, added = planned.mirror, planned.added
    rses = targets.rses(tx, mirror.rse_expression)
    quota, amount = targets.quota_left(tx, mirror, rses), progress.amount_of(added)
    is_unlisted, more = mirror_choice.is_unlisted(tx), targets.more_quota(mirror.account, rses[0].name)
    if not quota and not mirror.revision:
        raise ConfigError(
            f"the account {mirror.account} has no quota left at {mirror.rse_expression}; name another one with"
            f" --account, or run '{more}'"
        )
    if mirror.choice.dids and not planned.after and not is_unlisted:
        raise ConfigError(f"no public dataset belongs to {mirror.choice}; leave out what narrows it")
    dialogue.note(f"mirror {mirror.name}: {mirror.choice}")
    dialogue.note(f"  to copy:  {amount}, to {', '.join(one.name for one in rses)}, by rules of {mirror.account}")
    if mirror.budget is not None:
        left = progress.amount_of([one for one in planned.after.values() if one.state == LEFT_OUT])
        dialogue.note(f"  budget:   {size(mirror.budget)}{f', which leaves out {left}' if left.datasets else ''}")
    elif not mirror.choice.dids:
        dialogue.note("  budget:   none, so all later data are copied too")
    if is_unlisted:
        dialogue.warn("the node has not looked into all new containers yet, so there may be more; see 'nsync status'")
    elif not planned.after:
        dialogue.warn("no public data match now, so only later ones are copied; check it with 'nsync query'")
    if amount.bytes > quota:
        dialogue.warn(f"the account {mirror.account} has only {size(int(quota))} of quota left there; run '{more}'")
    for one in visibility.problems(tx, mirror, (one.did for one in added), shared_expression, wall_ms()):
        dialogue.warn(f"{one.text}; {worded(one.fix)}")
