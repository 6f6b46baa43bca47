"""Makes the JSON that the page of the dashboard reads. The page only lays out these texts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Optional, Union

from nsync.cli import library, texts
from nsync.cli.output import TextTable
from nsync.common import exit_codes
from nsync.common.clocks import wall_ms
from nsync.common.wording import age, counted, size
from nsync.core.namespace.keys import PUBLIC, SUSPENDED
from nsync.curation.did_list import HIDDEN, ListedDid
from nsync.store.comparisons import COMPLETE, INCOMPLETE, NOT_COMPARED

if TYPE_CHECKING:
    from nsync.instance.config import PublicSettings
    from nsync.monitoring.causes import Cause
    from nsync.monitoring.holdings import StoredBytes
    from nsync.monitoring.overview import Overview
    from nsync.preservation.copies.report import CopyOverview
    from nsync.preservation.mirrors.manage import MirrorReport
    from nsync.rucio_bridge.copies.tables import CopySum

MODULES = ("did_report", "did_search", "holdings", "instances", "listings", "overview")
"""Names the modules of `library` that the answers need."""


def state(_: Mapping[str, str]) -> dict[str, Any]:
    """Returns the headline, the table of instances, the problems, the copies, and the details."""
    found = library.overview.report()
    report, me = found.status.report, found.status.settings.me.name
    peers = [texts.peer_row(peer, wall_ms()) for peer in found.peers]
    homes = {name: home._replace(peers={me: home.here, **home.peers}) for name, home in report.homes.items()}
    names = next((list(home.peers) for home in homes.values()), [me])  # they are the same for all homes
    return {
        "status": found.status.as_json(),
        **_headline(found),
        "reports": _reports(found),
        "instances": _instances(found, me),
        "sections": _sections(found.status.causes, me),
        "copies": picture(found.copies, found.status.settings),
        "homes": texts.progress_table(homes, names)._asdict(),
        "peers": TextTable(texts.PEER_COLUMNS, peers)._asdict(),
    }


def holdings(_: Mapping[str, str]) -> dict[str, Any]:
    """Returns the table of what each organisation holds and has verified, and that of the
    mirrors."""
    me, stored, mirrors = library.holdings.report()
    names = sorted(stored, key=lambda name: (name != me, name))
    return {
        "holders": {
            "columns": (
                "organisation",
                "holds",
                "for others",
                "verified",
                "oldest verification",
                "bad files",
            ),
            "rows": [_holder_row(_marked(name, me), stored[name]) for name in names],
        },
        "mirrors": {
            "columns": ("mirror", "RSE", "state", "copied", "bytes", "datasets", "budget"),
            "rows": list(map(_mirror_row, mirrors)),
        },
    }


def dids(query: Mapping[str, str]) -> dict[str, Any]:
    """Returns one page of the DIDs that have the text `part` in their name, or of all collections.
    `next` has the parameters for the page after it."""
    after = library.did_search.SearchCursor(query.get("files") == "yes", query.get("scope", ""), query.get("after", ""))
    found, following = library.listings.search(query.get("part", "").strip(), after)
    return {
        "columns": ("DID", "type", "open data", "from", "here"),
        "rows": list(map(_did_row, found)),
        "next": following
        and {"files": "yes" if following.in_files else "no", "scope": following.scope, "after": following.name},
    }


def did(query: Mapping[str, str]) -> dict[str, Any]:
    """Returns the texts of `nsync did status` and `nsync log` about the DID `name`."""
    named = library.did_report.did_in(query.get("name", "").strip())
    found, log = library.did_report.status_and_log(named, texts.OPS_READ)
    changes = [statement.line.text() for statement in log.statements]
    return {
        "title": "Who has its latest changes",
        "opendata": _opendata(found.state_here) if found.shown else ("not shared", "unknown"),
        "instances": texts.did_table(found)._asdict(),
        "here": "\n".join([texts.did_answer(found), *texts.did_lines(found)]),
        "statements": [*changes, "older changes are left out"] if log.cut else changes,
    }


# ---- the headline, and the age of what it says


def _headline(found: Overview) -> dict[str, str]:
    """Returns the sentence of `nsync status`, unless it rests on old reports of the node."""
    here = found.status.report.summary
    if library.instances.is_late(here):
        text = f"the node has not reported for {age(here.seen_s or 0)}, so the values below are old"
        return {"headline": text, "tone": "bad" if here.problems else "waits"}
    tone = {0: "good", exit_codes.UNFINISHED: "waits", exit_codes.ATTENTION: "bad"}[here.exit_code]
    return {"headline": found.status.headline, "tone": tone}


def _reports(found: Overview) -> list[tuple[str, int]]:
    """Returns how many seconds ago the node reported, and the peer that was heard least lately."""
    seen_s = found.status.report.summary.seen_s
    reports = [] if seen_s is None else [("the node", seen_s)]
    contacts = [(peer.record.contact_ms, peer.instance.name) for peer in found.peers if peer.record.contact_ms]
    if contacts:
        contact_ms, name = min(contacts)
        reports.append((name, (wall_ms() - contact_ms) // 1000))
    return [(name, max(0, seconds)) for name, seconds in reports]


# ---- rows of tables


def _instances(found: Overview, me: str) -> dict[str, Any]:
    contacts = {peer.instance.name: texts.ago(peer.record.contact_ms, wall_ms()) for peer in found.peers}
    return {
        "columns": (*library.instances.COLUMNS, "last contact"),
        "rows": [[_marked(name, me), *cells, contacts.get(name, "")] for name, *cells in found.instances],
    }


def _marked(name: str, me: str) -> str:
    return f"{name} (here)" if name == me else name


def _holder_row(name: str, stored: StoredBytes) -> list[Any]:
    return [
        name,
        size(stored.total),
        size(stored.for_others),
        _share(stored.verified, stored.total),
        ("none yet", "waits") if stored.oldest_check_ms is None else texts.ago(stored.oldest_check_ms, wall_ms()),
        (str(stored.bad_files), "bad") if stored.bad_files else ("none known", "unknown"),
    ]


def _mirror_row(report: MirrorReport) -> list[Any]:
    mirror, taken, copied = report.mirror, report.amounts.taken, report.amounts.copied
    datasets = f"{copied.datasets} of {taken.datasets}"
    if left_out := report.amounts.left_out.datasets:
        datasets += f", {left_out} left out"
    return [
        mirror.name,
        mirror.rse_expression,
        (report.state, {"done": "good", "stuck": "bad"}.get(report.state, "waits")),
        _share(copied.bytes, taken.bytes),
        f"{size(copied.bytes)} of {size(taken.bytes)}",
        datasets,
        ("none", "unknown") if mirror.budget is None else size(mirror.budget),
    ]


def _share(part: int, whole: int) -> Union[str, dict[str, int]]:
    """Returns a cell with a bar. It rounds down, so 100 % means all."""
    return {"percent": 100 * part // whole} if whole else "-"


def _did_row(listed: ListedDid) -> list[Any]:
    tone = {COMPLETE: "good", NOT_COMPARED: "unknown", HIDDEN: "unknown"}.get(listed.here, "bad")
    here = f"{listed.here} ({listed.cause})" if listed.here == INCOMPLETE else listed.here
    return [
        {"did": str(listed.did)},
        listed.type.lower(),
        _opendata(listed.opendata) if listed.opendata else "-",
        listed.origin,
        (here, tone),
    ]


def _opendata(state: Optional[str]) -> tuple[str, str]:
    return {PUBLIC: ("public", ""), SUSPENDED: ("SUSPENDED", "waits")}.get(state or "", ("", "unknown"))


# ---- problems


def _sections(causes: Sequence[Cause], me: str) -> list[dict[str, Any]]:
    """Returns what `nsync status` lists: the problems by who must act, and then the notes."""
    by_heading: dict[tuple[str, str], list[dict[str, Any]]] = {}
    for cause in sorted(causes, key=lambda cause: (cause.is_note, cause.who)):
        if cause.is_note:
            heading = "Notes", "unknown"
        elif cause.who:
            heading = f"Ask {cause.who} to act", "bad"
        else:
            heading = f"This instance, {me}, must act", "bad"
        by_heading.setdefault(heading, []).append({"title": library.overview.title(cause), **cause._asdict()})
    return [{"heading": text, "tone": tone, "causes": its} for (text, tone), its in by_heading.items()]


# ---- the picture of the public data, by their number of copies


KINDS = {
    "none": "no copy",
    "one": "1 copy",
    "two": "2 copies",
    "more": "3 or more",
    "empty": "no files",
    "open": "not settled",
}
"""Gives the label of each part of a bar, by its class in the style sheet."""


def picture(copies: CopyOverview, settings: PublicSettings) -> dict[str, Any]:
    """Returns the sums of the federation, a bar for each home, and what limits these numbers."""
    me, homes = settings.me.organisation, {total.home for total in copies.sums}
    bars = [
        _bar(_marked(home, me), [total for total in copies.sums if total.home == home])
        for home in sorted(homes, key=lambda home: (home != me, home))
    ]
    whole, old = _bar("all", copies.sums), copies.stale_reason
    notes = [f"Not settled, these are the last counts: {old.text}"] if old else []
    notes += [f"{text[0].upper()}{text[1:]}" for text in copies.remarks]
    return {
        "sums": [part for part in whole["parts"] if part["datasets"] or part["kind"] not in ("empty", "open")]
        if bars
        else [],
        "bars": [whole, *bars] if len(bars) > 1 else bars,
        "is_old": old is not None,
        "notes": [f"{text}." for text in notes],
    }


def _bar(name: str, sums: Sequence[CopySum]) -> dict[str, Any]:
    parts = [_part(kind, [total for total in sums if _kind(total) == kind]) for kind in KINDS]
    return {"name": name, "parts": parts, "total": _part("open", sums)["amount"]}


def _part(kind: str, sums: Sequence[CopySum]) -> dict[str, Any]:
    datasets, count = sum(total.datasets for total in sums), sum(total.bytes for total in sums)
    amount = f"{counted(datasets, 'dataset')}{f', {size(count)}' if count else ''}"
    return {"kind": kind, "label": KINDS[kind], "datasets": datasets, "size": size(count), "amount": amount}


def _kind(total: CopySum) -> str:
    if total.is_empty:
        return "empty"
    return "open" if total.copies is None else ("none", "one", "two", "more")[min(total.copies, 3)]
