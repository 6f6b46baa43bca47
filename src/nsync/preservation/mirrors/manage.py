"""Does what `nsync mirror` does.

reports   tells how far each mirror is, and what is wrong with it
add       checks what was typed, shows what it would copy, asks, and makes the rules

`releasing.commands` removes a mirror.
"""

from __future__ import annotations

import math
import re
import time
from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple, Optional

from rucio.common.schema import get_schema_value
from sqlalchemy import Connection

from nsync.common.clocks import wall_ms
from nsync.common.failpoints import failpoint
from nsync.common.wording import choices, counted, size
from nsync.errors import ConfigError, some_of
from nsync.instance import config, names
from nsync.instance.dialogue import Dialogue
from nsync.preservation.copies import selection
from nsync.preservation.mirrors import moves, plan, progress, refusals, rules, tables, targets, visibility
from nsync.preservation.mirrors.plan import MirrorPlan
from nsync.preservation.mirrors.progress import MirrorAmounts
from nsync.preservation.mirrors.tables import LEFT_OUT, Mirror, MirrorChoice, MirrorProblem
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.host.engine import get_engine
from nsync.rucio_access.host.naming_rules import is_valid
from nsync.rucio_access.host.sidecar import is_sidecar
from nsync.rucio_access.tables.lookup import utc_now
from nsync.rucio_access.tables.rse_rows import LocalRse
from nsync.rucio_bridge.storage import transfers
from nsync.store.peers import running_nodes
from nsync.store.sql.queries import chunks
from nsync.store.sql.transactions import retried

LISTING_S_MAX = 10.0
"""The longest time that the command waits for the node to find the datasets of new containers."""
SILENT_RULES_MAX = 50
"""How many rules are made without a message. They take a few seconds."""
STEM_CHARS_MAX = 48
"""How much of a DID a name takes that is made from it."""

NO_NODE = MirrorProblem(
    "node-down", "the node is not running, so new data get no rules", "start it with 'nsync serve'", is_note=True
)


class MirrorHost(NamedTuple):
    """The instance that has the mirrors."""

    database: RucioDatabase
    shared_expression: str
    """The value of `[nsync] rse_expression`."""


def here() -> MirrorHost:
    """Returns the instance that rucio.cfg names. Raises ConfigError."""
    settings = config.read_public()
    return MirrorHost(RucioDatabase(get_engine(), settings.charter, settings.me), settings.rse_expression)


# ---- reporting


class MirrorReport(NamedTuple):
    """All that `nsync mirror list` shows of one mirror."""

    mirror: Mirror
    amounts: MirrorAmounts
    problems: list[MirrorProblem]
    given_up: int = 0
    """How many datasets have a stuck rule and are not public any more. Nobody waits for them."""

    @property
    def state(self) -> str:
        """Returns "stuck", "copying" or "done"."""
        if not all(problem.is_note for problem in self.problems):
            return "stuck"
        return "done" if self.amounts.copied.datasets + self.given_up == self.amounts.taken.datasets else "copying"


def reports(host: MirrorHost, name: Optional[str] = None) -> list[MirrorReport]:
    """Reports one mirror, or all. Raises ConfigError."""
    with host.database.reading() as tx:
        mirrors = tables.mirrors(tx.connection).values() if name is None else [mirror_named(tx.connection, name)]
        return [report(tx, mirror, host.shared_expression) for mirror in mirrors]


def report(tx: RucioTransaction, mirror: Mirror, shared_expression: str, checks_grants: bool = True) -> MirrorReport:
    """Reports a mirror within a snapshot. To check the grants, it reads the name of each file."""
    taken = tables.datasets(tx.connection, mirror.name, progress.IS_TAKEN, progress.IS_PUBLIC)
    problems = progress.problems(tx, mirror, utc_now()) + progress.bad_files(tx, mirror)
    problems += progress.unconfirmed(tx, mirror) + progress.short_datasets(tx, taken)
    problems += visibility.problems(
        tx, mirror, (row.did for row in taken) if checks_grants else (), shared_expression, wall_ms()
    )
    if not node_runs(tx.connection):
        problems.append(NO_NODE)
    return MirrorReport(mirror, progress.amounts(tx, mirror), problems, progress.given_up(tx, mirror))


def mirror_named(connection: Connection, name: str) -> Mirror:
    """Returns the mirror `name`. Raises ConfigError."""
    mirrors = tables.mirrors(connection)
    if name not in mirrors:
        raise ConfigError(f"there is no mirror {name!r}; this instance has {choices(name, mirrors)}")
    return mirrors[name]


def node_runs(connection: Connection) -> bool:
    """Tells whether a node works on this database."""
    return any(node.runs(wall_ms()) for node in running_nodes.load(connection))


# ---- adding and changing


class MirrorRequest(NamedTuple):
    """What the operator has typed. For a mirror that exists, None leaves a value as it is."""

    data: tuple[str, ...] = ()
    organisation: Optional[str] = None
    scope: Optional[str] = None
    filter: Optional[str] = None
    rse_expression: Optional[str] = None
    budget: Optional[float] = None
    """The limit in bytes; infinite for no limit."""
    is_rare_first: Optional[bool] = None
    name: Optional[str] = None
    account: Optional[str] = None
    activity: Optional[str] = None
    with_parts: Optional[bool] = None


class AddedMirror(NamedTuple):
    """Says what `add` has done."""

    report: MirrorReport
    is_new: bool
    added: int
    """How many datasets it has taken."""
    untold: list[MirrorProblem]
    """The problems of the report of which it has not warned beforehand."""


def add(host: MirrorHost, request: MirrorRequest, dialogue: Dialogue) -> AddedMirror:
    """Stores a mirror, and makes its rules. The same request again finds that mirror, and makes the
    rules that are missing. Raises ConfigError."""
    if is_sidecar():
        raise ConfigError(
            "a sidecar has no storage and no daemons, so it cannot mirror data; add the mirror at an instance with a"
            " Rucio of its own"
        )
    database, shared_expression = host
    # The plan goes by what the node has stored, so that is brought up to date first.
    _await_listing(database)
    _catch_up(database)
    with database.reading() as tx:
        planned = _plan(tx, request)
        _check_parts(tx, request, dialogue)
        is_new = not planned.mirror.revision
        added = len(planned.added)
        is_change = added > 0 or planned.mirror != tables.mirrors(tx.connection).get(planned.mirror.name)
        told = _show(tx, planned, shared_expression, dialogue) if is_change else []
    if is_change:  # asked outside the snapshot, since the answer may take long
        dialogue.confirm(f"{'Add' if is_new else 'Change'} mirror {planned.mirror.name}?")
    while not _store(database, planned):  # somebody has stored another plan in the meantime
        with database.reading() as tx:
            planned = _plan(tx, request)
    # From here on, the node makes the rules if this command is killed.
    failpoint("mirror-stored")
    _make_rules(database, planned.mirror, dialogue)
    with database.reading() as tx:
        mirror = mirror_named(tx.connection, planned.mirror.name)
        result = report(tx, mirror, shared_expression)
    return AddedMirror(result, is_new, added, [problem for problem in result.problems if problem not in told])


def _await_listing(database: RucioDatabase) -> None:
    """Gives a running node a moment to find the datasets of new PUBLIC containers."""
    deadline_s = time.monotonic() + LISTING_S_MAX
    while time.monotonic() < deadline_s:
        with database.quick_read() as tx:
            if not (plan.is_unlisted(tx) and node_runs(tx.connection)):
                return
        time.sleep(0.1)


@retried
def _catch_up(database: RucioDatabase) -> None:
    """Does what the node may not have done yet: connects a new RSE, and follows moved rules."""
    with database.writing_known_rucio("no mirror is added") as tx:
        transfers.connect(tx.session)
        mirrors = tables.mirrors(tx.connection)
    for name in mirrors:
        moves.follow(database, name)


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
    for some in chunks(dids):
        pending = rules.examined(database, mirror, some)
        while pending:
            began = time.monotonic()
            rules.make_some(database, mirror, pending)
            time.sleep(time.monotonic() - began if pending else 0)


# ---- adding: what was typed


def _plan(tx: RucioTransaction, request: MirrorRequest) -> MirrorPlan:
    """Checks a request, and plans its mirror. Raises ConfigError."""
    mirror = _mirror(tx, request)
    targets.rses(tx, mirror.rse_expression)  # it raises if the expression is of no use
    if mirror.activity is not None and not is_valid("activity", mirror.activity):
        activities = get_schema_value("ACTIVITY").get("enum", ())
        raise ConfigError(
            f"this Rucio has no activity {mirror.activity!r}; it has {choices(mirror.activity, activities)}"
        )
    planned = plan.plan(tx, mirror, anew=True)
    is_new = not mirror.revision
    if is_new and planned.after and not planned.added:
        raise ConfigError(
            f"no dataset fits into {size(mirror.budget or 0)}: the smallest has"
            f" {size(min(row.cost for row in planned.after.values()))}; raise --budget"
        )
    return planned


def _mirror(tx: RucioTransaction, request: MirrorRequest) -> Mirror:
    """Returns the mirror as it is to be: a stored one with its changes, or a new one."""
    mirrors = tables.mirrors(tx.connection)
    choice = _choice(tx, request)
    mirror = _existing(mirrors, request, choice) or _new_mirror(mirrors, request, choice)
    if mirror.is_ending:
        raise ConfigError(f"mirror {mirror.name} is being removed; run 'nsync mirror remove {mirror.name}' first")
    if mirror.is_left_behind:
        raise ConfigError(
            f"mirror {mirror.name} only has the old rules of a mirror that has moved to other RSEs; change that "
            "mirror instead"
        )
    return _with_options(mirror, request)


def _existing(
    mirrors: Mapping[str, Mirror], request: MirrorRequest, choice: Optional[MirrorChoice]
) -> Optional[Mirror]:
    """Returns the mirror that has the requested name, or without a name the same data at the same
    RSEs. Raises ConfigError if the request would change the data of a mirror."""
    if request.name is None:
        for mirror in mirrors.values():
            is_same = mirror.choice == choice and mirror.rse_expression == request.rse_expression
            if is_same and not mirror.is_left_behind:
                return mirror
        return None
    named = mirrors.get(request.name)
    if named is None:
        return None
    # The empty choice comes from --rare alone, which changes only the order here.
    if choice not in (None, MirrorChoice(), named.choice):
        raise ConfigError(f"mirror {named.name} is for {named.choice}, which cannot be changed; choose another --name")
    return named


def _new_mirror(mirrors: Mapping[str, Mirror], request: MirrorRequest, choice: Optional[MirrorChoice]) -> Mirror:
    """Returns a new mirror with default options. Raises ConfigError if data or RSEs are missing."""
    if request.name is not None and (request.rse_expression is None or choice is None):
        raise ConfigError(
            f"a new mirror needs data and --rse, and there is no mirror {request.name!r} to change; this instance"
            f" has {choices(request.name, mirrors)}"
        )
    if choice is None:
        raise ConfigError("say what to mirror: DIDs or DOIs, --organisation, --scope, --filter or --rare")
    if request.rse_expression is None:
        raise ConfigError("say where to store the copies: --rse takes an RSE, or an expression")
    return Mirror(request.name or _free_name(choice, mirrors), choice, request.rse_expression)


def _with_options(mirror: Mirror, request: MirrorRequest) -> Mirror:
    """Returns a mirror with the options that the request gives. The others stay as they are."""
    if request.rse_expression is not None:
        mirror = mirror._replace(rse_expression=request.rse_expression)
    if request.account is not None:
        mirror = mirror._replace(account=request.account)
    if request.activity is not None:
        mirror = mirror._replace(activity=request.activity)
    if request.is_rare_first is not None:
        mirror = mirror._replace(is_rare_first=request.is_rare_first)
    if request.budget is not None:
        mirror = mirror._replace(budget=None if math.isinf(request.budget) else int(request.budget))
    return mirror


def _choice(tx: RucioTransaction, request: MirrorRequest) -> Optional[MirrorChoice]:
    """Returns which data are meant; None if the request does not say. Raises ConfigError."""
    organisation = request.organisation
    if organisation is not None and (mistake := names.no_member(tx.charter, organisation)):
        raise ConfigError(mistake)
    scope = None if request.scope is None else _checked_scope(tx, request.scope, organisation)
    dids = {named.did for named in selection.resolve(tx, request.data)}
    if request.with_parts:
        parts, missing = selection.parts_of(tx, dids)
        if missing:
            raise ConfigError(f"these parts are not public here: {some_of(missing)}; name the others one by one")
        dids |= parts
    choice = MirrorChoice(tuple(sorted(dids)), organisation, scope, request.filter)
    if choice == MirrorChoice() and not request.is_rare_first:  # --rare alone chooses the data of all others
        return None
    return choice


def _checked_scope(tx: RucioTransaction, typed: str, organisation: Optional[str]) -> str:
    """Returns the common name of a scope. Raises ConfigError unless a member is its home, and is
    `organisation` if that is given."""
    if mistake := names.no_scope(tx.connection, tx.charter, typed):
        raise ConfigError(mistake)
    scope = selection.common_scope(tx, typed)
    home = tx.charter.home(scope)
    if home is None:
        raise ConfigError(f"scope {scope} is outside the prefixes of all members, so it has no public data")
    if organisation not in (None, home.name):
        raise ConfigError(f"scope {scope} belongs to {home.name}, not to {organisation}; leave out --organisation")
    return scope


def _free_name(choice: MirrorChoice, mirrors: Mapping[str, Mirror]) -> str:
    """Makes a name for a new mirror from its data, with a number if that name is taken."""
    subject = choice.scope or choice.organisation or choice.filter or "rare"
    if choice.dids:
        subject = choice.dids[0].name
    stem = re.sub("[^A-Za-z0-9._]+", "-", subject)[:STEM_CHARS_MAX].strip("-._") or "mirror"
    name, number = stem, 1
    while name in mirrors:
        number += 1
        name = f"{stem}-{number}"
    return name


# ---- adding: what it would do


def _refused(tx: RucioTransaction, planned: MirrorPlan) -> Counter[MirrorProblem]:
    """Counts the new datasets that would get no rule, by cause. Raises ConfigError for new RSEs
    that overlap a source, or that would get nothing."""
    refused = Counter(refusals.of_datasets(tx, planned.mirror, planned.added).values())
    gets_nothing = sum(refused.values()) == len(planned.added)
    for problem in refused:
        if planned.has_new_rses and (gets_nothing or problem.code == refusals.OVERLAP):
            raise ConfigError(refusals.describe(problem))
    return refused


def _check_parts(tx: RucioTransaction, request: MirrorRequest, dialogue: Dialogue) -> None:
    """Raises ConfigError if the named records have parts, and the request does not say whether they
    are meant. Warns if --with-parts adds nothing."""
    advice = "add --with-parts to include them, or --without-parts to do without them"
    left_out = selection.parts_left_out(tx, selection.resolve(tx, request.data), advice)
    if left_out and request.with_parts is None and request.filter is None:
        raise ConfigError(*left_out)
    if request.with_parts and not left_out:
        dialogue.warn("--with-parts had no effect: none of the named records has further parts")


def _show(tx: RucioTransaction, planned: MirrorPlan, shared_expression: str, dialogue: Dialogue) -> list[MirrorProblem]:
    """Tells the operator what the plan would do. Returns the problems that a report will have too.
    Raises ConfigError if it cannot work."""
    mirror = planned.mirror
    rses = targets.rses(tx, mirror.rse_expression)
    quota_bytes = targets.quota_left(tx, mirror, rses)
    is_unlisted = plan.is_unlisted(tx)
    quota_command = targets.more_quota(mirror.account, rses[0].name)

    # All errors come before the first line, so that no plan is shown that cannot work.
    if not quota_bytes and planned.has_new_rses:
        raise ConfigError(
            f"the account {mirror.account} has no quota left at {mirror.rse_expression}; name another one with"
            f" --account, or run '{quota_command}'"
        )
    if mirror.choice.dids and not planned.after and not is_unlisted:
        raise ConfigError(f"no public dataset belongs to {mirror.choice}; widen the selection")
    refused = _refused(tx, planned)

    _describe_plan(planned, rses, dialogue)
    _warn_of_data(planned, refused, is_unlisted, dialogue)
    if with_tokens := [rse.name for rse in rses if transfers.uses_tokens(rse)]:
        dialogue.warn(f"copies from other members need X.509 at {', '.join(with_tokens)} too, despite oidc_support")
    added = planned.added
    if progress.amount_of(added).bytes > quota_bytes:
        dialogue.warn(
            f"the account {mirror.account} has only {size(int(quota_bytes))} of quota left there; run '{quota_command}'"
        )
    problems = progress.short_datasets(tx, added)
    problems += visibility.problems(tx, mirror, (row.did for row in added), shared_expression, wall_ms())
    for problem in problems:
        dialogue.warn(refusals.describe(problem))
    return problems


def _describe_plan(planned: MirrorPlan, rses: list[LocalRse], dialogue: Dialogue) -> None:
    """Says how much is copied to which RSEs, and what the budget leaves out."""
    mirror = planned.mirror
    amount = progress.amount_of(planned.added)
    dialogue.note(f"mirror {mirror.name}: {mirror.choice}")
    dialogue.note(f"  to copy:  {amount}, to {', '.join(rse.name for rse in rses)}, by rules of {mirror.account}")
    if (old := planned.left_behind) is not None:
        dialogue.note(
            f"  the mirror moves: its rules at {old.rse_expression} stay, as mirror {old.name}, until you remove that"
            " mirror"
        )
    if mirror.budget is not None:
        left_out = progress.amount_of([row for row in planned.after.values() if row.state == LEFT_OUT])
        remark = f", which leaves out {left_out}" if left_out.datasets else ""
        dialogue.note(f"  budget:   {size(mirror.budget)}{remark}")
    elif not mirror.choice.dids:
        dialogue.note("  budget:   none, so all matching data are copied, also future ones")


def _warn_of_data(planned: MirrorPlan, refused: Counter[MirrorProblem], is_unlisted: bool, dialogue: Dialogue) -> None:
    """Warns of datasets that are not listed yet, or get no rule."""
    if is_unlisted:
        dialogue.warn("the node has not scanned all new containers yet, so there may be more; see 'nsync status'")
    elif not planned.after:
        dialogue.warn("no public data match now, so only future data are copied; check with 'nsync query'")
    for problem, count in refused.items():
        dialogue.warn(f"no rule for {counted(count, 'dataset')}: {refusals.describe(problem)}")
