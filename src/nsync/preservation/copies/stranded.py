"""Warns of the public data that a departure would leave without a home, or without a verified
copy."""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple, Optional

from nsync.common.wording import counted, size
from nsync.core.charter.charter import Organisation
from nsync.instance import config
from nsync.instance.dialogue import Dialogue
from nsync.preservation.copies import report
from nsync.preservation.copies.report import CopyFilter, CopyList
from nsync.rucio_access.host.engine import get_engine
from nsync.rucio_bridge.copies.tables import DISK, PublicDataset
from nsync.transport import clone_check

LISTED_MAX = 50
"""How many datasets are named. More would push the advice off the screen."""
COUNT_S_MAX = 90.0
"""How long a command waits for the node to count what has just changed."""
POLL_S = 0.5

_NO_COPY = "NO OTHER COPY is known of {}:"
_UNVERIFIED = "NO OTHER COPY IS VERIFIED of {}; 'nsync verify' at its holder verifies it, or says why it cannot:"
_NO_CHECKSUM = "Files of {} have NO CHECKSUM, so no copy can be verified; decide whether to rely on the other holders:"
_ON_TAPE = "The other copies of {} are on TAPE, and cannot be verified; ask their holders whether to rely on them:"
"""The headings under which datasets are named."""


class _Copy(NamedTuple):
    is_verified: bool
    is_on_disk: bool


def warn(dialogue: Dialogue, expelled: Optional[str] = None) -> bool:
    """Warns before the organisation `expelled` is expelled, or else before this instance leaves.
    Tells whether all public data are known to have a verified copy without its storage."""
    _wait_for_counts(dialogue)
    with report.opened(CopyFilter()) as counts:
        me = counts.settings.me
        member = counts.settings.charter.organisation(expelled or me.organisation)
        if member is None or member.has_left:
            return False  # the command itself says so
        if expelled is not None:
            return warn_of(counts, member, [instance.name for instance in member.instances], dialogue)
        return not me.is_closed and warn_of(counts, member, [me.name], dialogue)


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
) -> bool:
    """Warns of the datasets that have no other verified copy, before the instances `leaving` of a
    member leave. It also says if the counts are too old to tell. Returns True if neither is so."""
    staying = {instance.name for instance in member.instances if not instance.is_closed}.difference(leaving)
    if not staying:
        dialogue.note(
            "Consider first whether another organisation should take over the data, since that is impossible after a"
            f" departure. Once {member.name} has left, nobody can correct or withdraw its data, or allow a new mirror."
            f" To take them over instead, an heir runs 'nsync charter roots {member.name} --root KEY' (see"
            " docs/operator/ending.md)."
        )
    # All data of the member are examined if they lose their home. With `storage_gone` they are too,
    # since the replicas of a silent instance are in no count.
    examines_own_data = storage_gone or not staying
    stranded: dict[str, list[str]] = {_NO_COPY: [], _UNVERIFIED: [], _NO_CHECKSUM: [], _ON_TAPE: []}
    unsettled = 0
    for dataset, stale_reason, _ in counts.datasets():
        is_own = examines_own_data and dataset.home == member.name
        if not (is_own or _may_have_replicas_at(dataset, leaving)):
            continue
        if dataset.files and (heading := _heading_for(counts, dataset, leaving)):
            stranded[heading].append(f"  {dataset.did}  {counted(dataset.files, 'file')}, {size(dataset.bytes)}")
        elif stale_reason is not None:
            unsettled += 1
    if any(stranded.values()):
        dialogue.warn(_warning(stranded, member, storage_gone))
    if doubts := _doubts(counts, unsettled):
        dialogue.warn(f"cannot tell whether all public data have another copy: {'; '.join(doubts)}")
    return not (any(stranded.values()) or doubts)


def _warning(stranded: Mapping[str, Sequence[str]], member: Organisation, storage_gone: bool) -> str:
    """Returns the warning that names the first datasets under each heading, with advice."""
    lines = []
    for heading, dataset_lines in stranded.items():
        if dataset_lines:
            lines += [heading.format(counted(len(dataset_lines), "public dataset")), *dataset_lines[:LISTED_MAX]]
        if len(dataset_lines) > LISTED_MAX:
            lines.append(f"  and {len(dataset_lines) - LISTED_MAX} more; see 'nsync copies --fewer-than 2'")
    if stranded[_NO_COPY] and storage_gone:
        lines.append(
            "With --storage-gone those without another copy count as lost; a curator can then give them a tombstone"
            " (docs/operator/ending.md). If the storage is not gone yet, leave the option out until they are"
            " mirrored."
        )
    elif stranded[_NO_COPY]:
        lines.append(f"Let another member mirror them while the storage of {member.name} still answers.")
    return "\n".join(lines)


def _doubts(counts: CopyList, unsettled: int) -> list[str]:
    """Returns why further datasets may lack another copy. `unsettled` datasets have old counts."""
    reasons = []
    if why_incomplete := counts.may_lack():
        reasons.append(why_incomplete)
    reasons += counts.remarks()
    if unsettled:
        reasons.append(f"the copies of {counted(unsettled, 'dataset')} have no current count")
    return reasons


def _may_have_replicas_at(dataset: PublicDataset, instances: Collection[str]) -> bool:
    """Tells whether these instances have replicas of a dataset, or it was never counted."""
    if not dataset.counted_ms:
        return True
    return any(rse.instance in instances for holding in dataset.holdings for rse in holding.rses)


def _heading_for(counts: CopyList, dataset: PublicDataset, leaving: Collection[str]) -> Optional[str]:
    """Returns the heading for a dataset; None if a verified copy certainly remains. A copy remains
    at an organisation which loses none of its RSEs, and at each remaining RSE with all files."""
    remaining: list[_Copy] = []
    for holding in dataset.holdings:
        rses = [rse for rse in holding.rses if rse.instance not in leaving]
        if holding.is_whole and len(rses) == len(holding.rses):
            remaining.append(_Copy(holding.verified_ms is not None, holding.medium == DISK))
        remaining += [_Copy(rse.verified_ms is not None, not rse.is_tape) for rse in rses if rse.files == dataset.files]
    if not remaining:
        return _NO_COPY
    if any(copy.is_verified for copy in remaining):
        return None
    if not any(copy.is_on_disk for copy in remaining):
        return _ON_TAPE
    return _NO_CHECKSUM if counts.lacks_checksums(dataset) else _UNVERIFIED
