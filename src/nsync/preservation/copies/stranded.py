"""Warns of the public data that a departure would leave without a home, or without a copy."""

from __future__ import annotations

import time
from collections.abc import Collection
from typing import Optional

from nsync.core.charter.charter import Organisation
from nsync.instance import config
from nsync.instance.dialogue import Dialogue
from nsync.preservation.copies import report
from nsync.preservation.copies.report import CopyFilter, CopyList
from nsync.preservation.copies.tables import PublicDataset
from nsync.rucio_access.host.engine import get_engine
from nsync.transport import clone_check
from nsync.wording import counted, size

LISTED_MAX = 50
"""How many datasets are named. More would push the advice off the screen."""
COUNT_S_MAX = 90.0
"""How long a command waits for the node to count what has just changed."""
POLL_S = 0.5


def warn(dialogue: Dialogue, expelled: Optional[str] = None) -> None:
    """Warns before the organisation `expelled` is expelled, or else before this instance leaves."""
    _wait_for_counts(dialogue)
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
    _wait_for_counts(dialogue)
    with report.opened(CopyFilter()) as counts:
        member = counts.settings.charter.organisation(counts.settings.me.organisation)
        assert member is not None, "each instance has an organisation"
        warn_of(counts, member, [instance], dialogue, storage_gone=True)


def _wait_for_counts(dialogue: Dialogue) -> None:
    """Waits while the node is about to count anew. Otherwise the warning would miss the newest
    datasets, and name some that have a copy. Raises ConfigError in a clone, whose node never
    publishes what it would wait for."""
    deadline_s = time.monotonic() + COUNT_S_MAX
    has_announced = False
    while time.monotonic() < deadline_s:
        with report.opened(CopyFilter()) as counts:
            if not counts.staleness.is_counting:
                return
        if not has_announced:
            clone_check.require_original(get_engine(), counts.settings.me.key, config.egress_proxy())
            dialogue.note("waiting until the node has counted the copies")
            has_announced = True
        time.sleep(POLL_S)


def warn_of(
    counts: CopyList, member: Organisation, leaving: Collection[str], dialogue: Dialogue, storage_gone: bool = False
) -> None:
    """Warns of the datasets that have no other copy, before the instances `leaving` of a member
    leave. It also says if the counts are too old to tell."""
    staying = {instance.name for instance in member.instances if not instance.is_closed}.difference(leaving)
    if not staying:
        dialogue.note(
            f"Consider a succession first, since a departure rules it out for ever. Once {member.name} has left,"
            " nobody can correct or withdraw its data, or allow a new mirror. An heir can take it over instead: 'nsync"
            f" charter roots {member.name} --root KEY' (see docs/operator/ending.md)."
        )
    # All data of the member are examined if they lose their home. With `storage_gone` they are too,
    # since the replicas of a silent instance are in no count.
    examines_own_data = storage_gone or not staying
    stranded_lines = []
    unsettled = 0
    for dataset, stale_reason in counts.datasets():
        is_own = examines_own_data and dataset.home == member.name
        if not (is_own or _may_have_replicas_at(dataset, leaving)):
            continue
        if dataset.files and not _has_other_copy(dataset, leaving):
            stranded_lines.append(f"  {dataset.did}  {counted(dataset.files, 'file')}, {size(dataset.bytes)}")
        elif stale_reason is not None:
            unsettled += 1
    if stranded_lines:
        dialogue.warn(_warning(stranded_lines, member, storage_gone))
    _warn_if_uncertain(counts, unsettled, dialogue)


def _warning(dataset_lines: list[str], member: Organisation, storage_gone: bool) -> str:
    """Returns the warning that names the first datasets without another copy, with advice."""
    lines = [f"NO OTHER COPY is known of {counted(len(dataset_lines), 'public dataset')}:"]
    lines += dataset_lines[:LISTED_MAX]
    if len(dataset_lines) > LISTED_MAX:
        lines.append(f"  and {len(dataset_lines) - LISTED_MAX} more; see 'nsync copies --fewer-than 2'")
    if storage_gone:
        lines.append(
            "With --storage-gone these count as lost; a curator can then give them a tombstone"
            " (docs/operator/ending.md). If the storage is not gone yet, leave the option out until they are"
            " mirrored."
        )
    else:
        lines.append(f"Let another member mirror them while the storage of {member.name} still answers.")
    return "\n".join(lines)


def _warn_if_uncertain(counts: CopyList, unsettled: int, dialogue: Dialogue) -> None:
    """Warns if further datasets may lack another copy. `unsettled` datasets have old counts."""
    reasons = []
    if why_incomplete := counts.may_lack():
        reasons.append(why_incomplete)
    reasons += counts.remarks()
    if unsettled:
        reasons.append(f"the copies of {counted(unsettled, 'dataset')} are not settled")
    if reasons:
        dialogue.warn(f"cannot tell whether all public data have another copy: {'; '.join(reasons)}")


def _may_have_replicas_at(dataset: PublicDataset, instances: Collection[str]) -> bool:
    """Tells whether these instances have replicas of a dataset, or it was never counted."""
    if not dataset.counted_ms:
        return True
    return any(rse.instance in instances for holding in dataset.holdings for rse in holding.rses)


def _has_other_copy(dataset: PublicDataset, leaving: Collection[str]) -> bool:
    """Tells whether a copy certainly remains: that of an organisation which loses none of its RSEs,
    or a single remaining RSE with all files."""
    for holding in dataset.holdings:
        remaining = [rse for rse in holding.rses if rse.instance not in leaving]
        if holding.is_whole and len(remaining) == len(holding.rses):
            return True
        if any(rse.files == dataset.files for rse in remaining):
            return True
    return False
