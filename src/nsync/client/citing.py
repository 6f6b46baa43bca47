"""Finds the records that must be cited for data (docs/user/citing.md)."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Optional, Union

from nsync.client.reader import DataNotFound, Reader, did_of, finder_of
from nsync.client.reader.errors import DataRetracted, MembersBehind
from nsync.client.reader.public import PublicSource
from nsync.common.wording import printable
from nsync.records.citation import Citation
from nsync.records.tombstones import citation_in

_NO_RECORD = "is in no record. If it is a draft, only its reviewers can cite it"


def cite(what: Union[str, int], reader: Optional[Reader] = None) -> list[Citation]:
    """Returns the citation of each record that `what` names: a DID, a pattern, a DOI or a record
    id. For a file or a dataset within records, it returns those of the nearest ones. A draft
    is cited as such, if the user may review it.

    Raises DataNotFound for data that are not open data, and the errors of `Reader`.
    """
    if reader is None:
        with Reader() as own:
            return cite(what, own)
    return cite_all([what], reader)


def cite_all(wanted: Iterable[Union[str, int]], reader: Reader) -> list[Citation]:
    """Does the same for several names, and returns each citation once."""
    dids: list[str] = []
    known: dict[str, Citation] = {}
    for what in wanted:
        try:
            dids += finder_of(reader).dids(what)
        except DataRetracted as retracted:
            dids.append(did_of(retracted.tombstone))
            known[dids[-1]] = citation_in(retracted.tombstone)
    if isinstance(source := finder_of(reader).source, PublicSource):
        with suppress(MembersBehind):  # asked singly, such a member still answers for a closed record
            small = source.small_records(sorted(set(dids) - known.keys()))
            known.update((did_of(record), Citation.of(record)) for record in small if isinstance(record, dict))
    cited = [record for did in dids for record in ([did] if did in known else _look_up(did, reader, known))]
    return [known[record] for record in dict.fromkeys(cited)]


def _look_up(did: str, reader: Reader, known: dict[str, Citation]) -> list[str]:
    """Returns the records that are cited for a DID, and adds their citations to `known`."""
    try:
        record = finder_of(reader).record(did)
    except DataRetracted as retracted:
        known[did] = citation_in(retracted.tombstone)
        return [did]
    if record["state"] is None:
        raise DataNotFound(printable(f"{did} is not open data, and {_NO_RECORD}"))
    records = [record] if record.get("is_draft") else record["within"] or [record]
    known.update((did_of(cited), Citation.of(reader.record(cited))) for cited in records if did_of(cited) not in known)
    return list(map(did_of, records))
