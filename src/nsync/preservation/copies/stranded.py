"""Warns of the public data that a departure would leave without a home, or without a copy."""

from __future__ import annotations

from collections.abc import Collection
from typing import Optional

from nsync.core.charter.charter import Organisation
from nsync.instance.dialogue import Dialogue
from nsync.preservation.copies import report
from nsync.preservation.copies.report import CopyFilter, CopyList
from nsync.preservation.copies.tables import PublicDataset
from nsync.wording import counted, size

LISTED_MAX = 50
"""How many datasets are named. More would push the advice off the screen."""


def warn(dialogue: Dialogue, expelled: Optional[str] = None) -> None:
    """Warns before the organisation `expelled` is expelled, or else before this instance leaves."""
    with report.opened(CopyFilter()) as counts:
        me = counts.settings.me
        member = counts.settings.charter.organisation(expelled or me.organisation)
        if member is None or member.has_left:
            return  # the command itself says so
        if expelled is not None:
            warn_of(counts, member, [instance.name for instance in member.instances], dialogue)
        elif not me.is_closed:
            warn_of(counts, member, [me.name], dialogue)


def warn_of_storage(dialogue: Dialogue, instance: str) -> None:
    """Warns before the replicas of another instance of this organisation are removed."""
    with report.opened(CopyFilter()) as counts:
        member = counts.settings.charter.organisation(counts.settings.me.organisation)
        assert member is not None, "each instance has an organisation"
        warn_of(counts, member, [instance], dialogue, with_own_data=True)


def warn_of(
    counts: CopyList, member: Organisation, leaving: Collection[str], dialogue: Dialogue, with_own_data: bool = False
) -> None:
    """Warns before the instances `leaving` of a member leave. `with_own_data` examines all data of
    the member, since the replicas of a silent instance are in no count."""
    staying = {instance.name for instance in member.instances if not instance.is_closed}.difference(leaving)
    if not staying:
        dialogue.note(
            f"Consider a succession first, since a departure rules it out for ever. Once {member.name} has left,"
            " nobody can correct or withdraw its data, or allow a new mirror. An heir can take it over instead: 'nsync"
            f" charter roots {member.name} --root KEY' (see docs/operator/ending.md)."
        )
    lines, unsettled = [], 0
    for dataset, doubt in counts.datasets():
        is_held = any(rse.instance in leaving for holding in dataset.holdings for rse in holding.rses)
        is_own = dataset.home == member.name and (with_own_data or not staying)
        if not is_held and not is_own and dataset.counted_ms:
            continue
        if dataset.files and not _has_other_copy(dataset, leaving):
            lines.append(f"  {dataset.did}  {counted(dataset.files, 'file')}, {size(dataset.bytes)}")
        elif doubt is not None:
            unsettled += 1
    if lines:
        heading = f"NO OTHER COPY is known of {counted(len(lines), 'public dataset')}:"
        if len(lines) > LISTED_MAX:
            lines[LISTED_MAX:] = [f"  and {len(lines) - LISTED_MAX} more; see 'nsync copies --fewer-than 2'"]
        advice = f"Let another member run 'nsync mirror add' while the storage of {member.name} still answers."
        dialogue.warn("\n".join([heading, *lines, advice]))
    reasons = [*filter(None, [counts.may_lack()]), *counts.remarks()]
    if unsettled:
        reasons.append(f"the copies of {counted(unsettled, 'dataset')} are not settled")
    if reasons:
        dialogue.warn(f"cannot tell whether all public data have another copy: {'; '.join(reasons)}")


def _has_other_copy(dataset: PublicDataset, leaving: Collection[str]) -> bool:
    for holding in dataset.holdings:
        remaining = [rse for rse in holding.rses if rse.instance not in leaving]
        if holding.is_whole and len(remaining) == len(holding.rses):
            return True
        if any(rse.files == dataset.files for rse in remaining):
            return True
    return False
