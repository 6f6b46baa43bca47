"""Lists all checks, the most serious first. docs/operator/troubleshooting.md has the same rows.

Programs compare the codes, the names in `nsync doctor` and the keys of /health/ready. So those
never change.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntEnum
from typing import Callable, NamedTuple, Optional

from nsync.importing.remote import checks
from nsync.instance.checks import Fault, Needs, Subject
from nsync.instance.state import Problem
from nsync.monitoring.checks import completeness, data, federation, installation, release, storage, waiting
from nsync.preservation import unconfirmed
from nsync.preservation.copies import checks as copies
from nsync.preservation.mirrors import checks as mirrors
from nsync.preservation.verify import checks as fixity
from nsync.rucio_bridge.host.sidecar import is_sidecar


class Cost(IntEnum):
    """Says how often a check may run. An output shows the checks up to one cost."""

    PROBE = 0
    """Each second, for anybody: /health/ready. The node is not ready while such a check fails."""
    QUICK = 1
    """Every few seconds: `status`, the dashboard and the metrics. Its time must not grow with the
    number of files."""
    SLOW = 2
    """On request: `doctor`. It may read all rows, call the network, and read the
    files of this host."""


class HealthCheck(NamedTuple):
    """Describes one check."""

    code: str
    cost: Cost
    find: Callable[[Subject], Iterable[Fault]]
    one: str
    """What is wrong, in a few words. They name nothing, so anybody may read them."""
    several: str = ""
    """The same for several things, with {} for their number."""
    fix: str = ""
    """The command that fixes it, or shows how; empty if the text of each fault says what to
    do."""
    needs: Needs = Needs.SETTINGS
    is_note: bool = False
    """Tells whether the operator may want it so, or can only wait. A note changes no exit code."""
    doctor: Optional[str] = None
    """Its name in `nsync doctor`, if that is not its code."""
    ready: Optional[str] = None
    """Its key in /health/ready, if that is not its code."""

    def run(self, subject: Subject) -> list[Problem]:
        """Returns what this check finds."""
        return [
            Problem(self.code, fault.text, fault.fix or self.fix, fault.things, fault.who, fault.is_rest)
            for fault in self.find(subject)
        ]

    def words(self, count: int) -> str:
        """Says in a few words that `count` such things are wrong."""
        return self.several.format(count) if count > 1 and self.several else self.one


PROBE, QUICK, SLOW = Cost

# fmt: off
_ROWS = (
    HealthCheck("unsuitable-database", SLOW, installation.unsuitable_database,
                "nsync cannot work with this database",
                needs=Needs.DATABASE, doctor="database"),
    HealthCheck("mixed-releases", SLOW, release.mixed_releases,
                "Rucio's server and client are of different releases",
                needs=Needs.DATABASE, doctor="rucio packages"),
    HealthCheck("outdated-tables", PROBE, installation.outdated_tables,
                "the database has no nsync tables of this revision",
                fix="nsync bridge install", needs=Needs.DATABASE, doctor="tables", ready="database"),
    HealthCheck("wrong-option", SLOW, installation.wrong_options,
                "an option of [nsync] is wrong",
                needs=Needs.TABLES, doctor="configuration"),
    HealthCheck("key-file", SLOW, installation.unusable_key_files,
                "a key file cannot be used",
                doctor="configuration"),
    HealthCheck("node-down", QUICK, federation.node_down,
                "the node does not run",
                fix="nsync serve", doctor="node and peers"),
    HealthCheck("rolled-back", PROBE, federation.rolled_back,
                "the last transaction was rolled back",
                fix="nsync doctor", doctor="transactions", ready="bridge"),
    HealthCheck("retried-changeset", QUICK, data.retried_changesets,
                "1 changeset is tried again and again", "{} changesets are tried again and again",
                fix="nsync doctor", doctor="transactions"),
    HealthCheck("unknown-schema", PROBE, installation.unknown_schema,
                "nothing is written into this Rucio",
                fix="nsync doctor", needs=Needs.DATABASE, doctor="rucio_schema", ready="schema"),
    HealthCheck("not-captured", QUICK, installation.missing_triggers,
                "changes here are not captured",
                fix="nsync bridge install", needs=Needs.DATABASE, doctor="triggers"),
    HealthCheck("bare-partition", QUICK, installation.bare_partitions,
                "1 partition has no triggers", "{} partitions have no triggers",
                fix="nsync bridge install", needs=Needs.TABLES, doctor="triggers"),
    HealthCheck("wrong-triggers", SLOW, installation.wrong_triggers,
                "the triggers are not those that this nsync needs",
                fix="nsync bridge install", needs=Needs.DATABASE, doctor="triggers"),
    HealthCheck("clock", PROBE, federation.wrong_clock,
                "nothing is published, as the clock here is wrong",
                fix="nsync peer list"),
    HealthCheck("closed-key", QUICK, federation.closed_key,
                "nothing is published, as the key here is revoked",
                fix="nsync key rotate", doctor="keys"),
    HealthCheck("other-charter", QUICK, federation.other_lines,
                "the charter has split into two lines",
                fix="nsync join INVITATION", doctor="documents"),
    HealthCheck("ineffective-revocation", QUICK, federation.ineffective_revocations,
                "1 revocation is not in effect", "{} revocations are not in effect",
                fix="nsync charter show", doctor="keys"),
    HealthCheck("old-key", SLOW, federation.old_keys,
                "an old key is not revoked yet",
                fix="nsync key rotate", doctor="keys"),
    HealthCheck("address", SLOW, installation.silent_address,
                "the node does not answer at its address"),
    HealthCheck("public-differs", SLOW, installation.public_differs,
                "Rucio's server does not follow [nsync] public",
                doctor="public routes"),
    HealthCheck("peer-silent", QUICK, federation.silent_peers,
                "1 peer is silent", "{} peers are silent",
                fix="nsync peer ping NAME", doctor="node and peers"),
    HealthCheck("peer-fails", QUICK, federation.failing_peers,
                "the exchange with 1 peer fails", "the exchange with {} peers fails",
                fix="nsync peer ping NAME", doctor="node and peers"),
    HealthCheck("unreached", QUICK, federation.unreached,
                "1 peer cannot reach this node", "{} peers cannot reach this node",
                fix="nsync doctor", doctor="address, as peers see it"),
    HealthCheck("branched-log", QUICK, data.branched_logs,
                "1 log has branched", "{} logs have branched",
                fix="nsync charter show", doctor="logs"),
    HealthCheck("refused-log", QUICK, data.refused_logs,
                "1 log is refused", "{} logs are refused",
                fix="nsync charter show", doctor="logs"),
    HealthCheck("corrected-log", SLOW, data.corrected_logs,
                "the record of a log was wrong, and is corrected",
                needs=Needs.TABLES, doctor="segments"),
    HealthCheck("damaged-segment", QUICK, data.damaged_segments,
                "1 segment is damaged", "{} segments are damaged",
                fix="nsync doctor --segments", needs=Needs.TABLES, doctor="segments"),
    HealthCheck("approval", QUICK, federation.approvals,
                "1 organisation waits for your approval", "{} organisations wait for your approval",
                fix="nsync approve", doctor="join requests"),
    HealthCheck("documents-wait", QUICK, federation.waiting_documents,
                "a newer charter or manifest is not in effect",
                fix="nsync doctor", doctor="documents"),
    HealthCheck("parked", QUICK, waiting.parked_facts,
                "1 fact is parked", "{} facts are parked",
                fix="nsync conflict list", doctor="parked facts"),
    HealthCheck("parked-at-peer", QUICK, waiting.parked_at_peers,
                "data are parked at 1 peer", "data are parked at {} peers",
                fix="nsync status", doctor="parked facts"),
    HealthCheck("last-copy", QUICK, waiting.last_copies,
                "1 kept file may be the last copy", "{} kept files may be the last copies",
                fix="nsync did kept", needs=Needs.KNOWN_RUCIO, doctor="last copies"),
    HealthCheck("bad-file", QUICK, fixity.unrepaired,
                "1 bad file is not repaired", "{} bad files are not repaired",
                fix="nsync verify", needs=Needs.KNOWN_RUCIO, doctor="bad files"),
    HealthCheck("reported-file", QUICK, fixity.reported,
                "another instance found 1 file bad here", "other instances found {} files bad here",
                fix="nsync verify", needs=Needs.KNOWN_RUCIO, doctor="bad files"),
    HealthCheck("verify-stopped", QUICK, fixity.stopped_runs,
                "a check of files has stopped", "{} checks of files have stopped",
                fix="nsync verify", needs=Needs.KNOWN_RUCIO, doctor="checks of files"),
    HealthCheck("unchecked-storage", QUICK, fixity.unchecked_storage,
                "files at 1 RSE could not be checked", "files at {} RSEs could not be checked",
                fix="nsync verify", needs=Needs.KNOWN_RUCIO, doctor="checks of files"),
    HealthCheck("conflict", QUICK, data.conflicts,
                "1 conflict", "{} conflicts",
                fix="nsync conflict list", doctor="conflicts"),
    HealthCheck("outside-prefixes", QUICK, completeness.outside_prefixes,
                "public data are outside all prefixes",
                fix="nsync did withheld", doctor="withheld"),
    HealthCheck("withheld", QUICK, completeness.withheld_values,
                "1 value is withheld", "{} values are withheld",
                fix="nsync did withheld", doctor="withheld"),
    HealthCheck("incomplete", QUICK, completeness.incomplete,
                "1 public collection is incomplete", "{} public collections are incomplete",
                fix="nsync did list --here incomplete", doctor="completeness"),
    HealthCheck("incomplete-at-peer", QUICK, completeness.incomplete_at_peers,
                "data are incomplete at 1 peer", "data are incomplete at {} peers",
                fix="nsync peer list", doctor="completeness"),
    HealthCheck("few-copies", QUICK, copies.too_few,
                "1 own dataset has too few copies", "{} own datasets have too few copies",
                fix="nsync copies --own", doctor="copies"),
    HealthCheck("unconfirmed", QUICK, unconfirmed.faults,
                "1 own replica is not confirmed", "{} own replicas are not confirmed",
                fix="nsync did confirm", needs=Needs.KNOWN_RUCIO, doctor="restored replicas"),
    HealthCheck("unprotected", QUICK, data.unprotected_replicas,
                "1 dataset came back without a rule", "{} datasets came back without a rule",
                fix="rucio rule add", needs=Needs.KNOWN_RUCIO, doctor="restored replicas"),
    HealthCheck("mirror-stuck", QUICK, mirrors.held_up,
                "1 mirror is held up", "{} mirrors are held up",
                fix="nsync mirror list", needs=Needs.KNOWN_RUCIO, doctor="mirrors"),
    HealthCheck("source-waits", QUICK, checks.waiting,
                "removals of 1 source wait for your consent", "removals of {} sources wait for your consent",
                fix="nsync import source list", doctor="sources"),
    HealthCheck("source-fails", QUICK, checks.failing,
                "the import of 1 source fails", "the imports of {} sources fail",
                fix="nsync import source list", doctor="sources"),
    HealthCheck("source-stale", QUICK, checks.stale,
                "1 source is stale", "{} sources are stale",
                fix="nsync import source list", doctor="sources"),
    HealthCheck("misnamed-rse", SLOW, data.misnamed_rses,
                "a shared RSE has a name that others cannot take",
                needs=Needs.KNOWN_RUCIO, doctor="rses"),
    HealthCheck("unshared-rse", QUICK, storage.unshared_rses,
                "1 selected RSE cannot be shared", "{} selected RSEs cannot be shared",
                fix="nsync doctor", needs=Needs.KNOWN_RUCIO, doctor="rses"),
    HealthCheck("mistyped-attribute", QUICK, storage.mistyped_attributes,
                "1 RSE has a mistyped attribute", "{} RSEs have a mistyped attribute",
                fix="rucio rse attribute set", needs=Needs.KNOWN_RUCIO, doctor="rses"),
    HealthCheck("closed-rse", SLOW, storage.closed_rses,
                "an unauthenticated client cannot read at a shared RSE",
                needs=Needs.KNOWN_RUCIO, is_note=True, doctor="unauthenticated read"),
    HealthCheck("no-source", SLOW, storage.sourceless_rses,
                "a rule on foreign data could find no source",
                needs=Needs.KNOWN_RUCIO, is_note=True, doctor="transfers"),
    HealthCheck("token-rse", SLOW, storage.rses_with_tokens,
                "copies from other members cannot use tokens",
                needs=Needs.KNOWN_RUCIO, is_note=True, doctor="transfers"),
    HealthCheck("unlisted-rse", SLOW, storage.unlisted_rses,
                "the open-data listing leaves out foreign RSEs",
                needs=Needs.KNOWN_RUCIO, is_note=True, doctor="open-data listing"),
    HealthCheck("unreadable-files", SLOW, data.unreadable_files,
                "others cannot read public files",
                fix="rucio rse attribute set", needs=Needs.KNOWN_RUCIO, doctor="public files"),
    HealthCheck("file-in-repair", QUICK, fixity.being_repaired,
                "1 bad file is being repaired", "{} bad files are being repaired",
                fix="nsync verify", needs=Needs.KNOWN_RUCIO, is_note=True, doctor="repairs"),
    HealthCheck("kept-copy", QUICK, waiting.kept_copies,
                "1 file is kept for a rule", "{} files are kept for rules",
                fix="nsync did kept", needs=Needs.KNOWN_RUCIO, is_note=True, doctor="kept"),
    HealthCheck("kept-row", QUICK, waiting.kept_rows,
                "1 row has left the namespace and stays", "{} rows have left the namespace and stay",
                fix="nsync conflict list", is_note=True, doctor="kept"),
    HealthCheck("mirror-partial", QUICK, mirrors.partial,
                "1 mirror differs from what it was added for", "{} mirrors differ from what they were added for",
                fix="nsync mirror list", needs=Needs.KNOWN_RUCIO, is_note=True, doctor="mirrors"),
    HealthCheck("erased", QUICK, completeness.erased,
                "1 public collection was erased", "{} public collections were erased",
                is_note=True, doctor="erased collections"),
    HealthCheck("unsigned", QUICK, federation.unsigned,
                "a proposal waits for other members",
                fix="nsync charter show", is_note=True, doctor="proposals"),
    HealthCheck("unlisted-key", QUICK, federation.void_keys,
                "1 key is not listed by its organisation", "{} keys are not listed by their organisations",
                fix="nsync charter show", is_note=True, doctor="unlisted keys"),
    HealthCheck("old-member", QUICK, completeness.old_members,
                "1 member runs an old nsync", "{} members run an old nsync",
                fix="nsync peer list", is_note=True, doctor="releases"),
    HealthCheck("anybody-publishes", SLOW, release.anybody_publishes,
                "any account can make data PUBLIC",
                needs=Needs.DATABASE, is_note=True, doctor="who may publish"),
    HealthCheck("rucio-release", SLOW, release.installed_release,
                "the release of this Rucio",
                needs=Needs.DATABASE, is_note=True, doctor="rucio"),
    HealthCheck("unshared-metadata", SLOW, release.unshared_metadata,
                "the values of a metadata plugin are not shared",
                needs=Needs.DATABASE, is_note=True, doctor="metadata plugins"),
    HealthCheck("absent-scope", SLOW, installation.absent_scopes,
                "1 shared scope does not exist", "{} shared scopes do not exist",
                needs=Needs.KNOWN_RUCIO, is_note=True, doctor="shared scopes"),
    HealthCheck("pooler", SLOW, installation.behind_pooler,
                "a connection pooler is in front of the database",
                needs=Needs.DATABASE, is_note=True, doctor="pooler"),
    HealthCheck("no-guests", SLOW, installation.no_guests,
                "users of other instances cannot work here",
                is_note=True, doctor="users of other instances"),
    HealthCheck("no-readers", SLOW, installation.no_readers,
                "people without an account cannot read here",
                is_note=True, doctor="readers"),
    HealthCheck("open-redirect", SLOW, installation.open_redirect,
                "Rucio lets anybody query private files",
                is_note=True, doctor="redirect"),
)
# fmt: on

CHECKS = {check.code: check for check in _ROWS}

NOT_ON_SIDECAR = ("anybody-publishes", "no-guests", "no-source", "open-redirect", "pooler", "unlisted-rse")
"""Names the checks of Rucio's server and daemons. A sidecar has neither."""


def run_checks(subject: Subject, cost_max: Cost) -> dict[HealthCheck, list[Problem]]:
    """Runs the checks up to a cost, and returns what each has found. A check whose needs are not
    met is left out: an earlier one says why."""
    left_out = NOT_ON_SIDECAR if is_sidecar() else ()
    due = (check for check in CHECKS.values() if check.cost <= cost_max and check.code not in left_out)
    return {check: check.run(subject) for check in due if subject.has(check.needs)}
