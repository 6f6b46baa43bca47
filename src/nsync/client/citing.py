"""Finds the records that must be cited for data (docs/user/citing.md)."""

from __future__ import annotations

from typing import Optional, Union

from nsync.client.reader import DataNotFound, Reader, did_of, wanted
from nsync.client.reader.errors import DataRetracted
from nsync.common.wording import printable
from nsync.records.citation import Citation
from nsync.records.tombstones import citation_in

_NO_RECORD = "is in no record; a draft is cited only for those whom the server shows its document"


def cite(what: Union[str, int], reader: Optional[Reader] = None) -> list[Citation]:
    """Returns the citation of each record that `what` names: a DID, a pattern, a DOI or a record
    id. For a file or a dataset within records, it returns those of the nearest ones. A draft
    is cited as such, if the user may review it.

    Raises DataNotFound for data that are not open data, and the errors of `Reader`.
    """
    if reader is None:
        with Reader() as own:
            return cite(what, own)
    try:
        return _citations(what, reader)
    except DataRetracted as retracted:
        if wanted.parse(str(what)).kind is wanted.WantedKind.PATTERN:  # other matches would be left out
            raise
        return [citation_in(retracted.tombstone)]


def _citations(what: Union[str, int], reader: Reader) -> list[Citation]:
    by_did: dict[str, Citation] = {}
    for record in reader.records(what):
        if record["state"] is None:
            raise DataNotFound(printable(f"{did_of(record)} is not open data, and {_NO_RECORD}"))
        for cited in [record] if record.get("is_draft") else record["within"] or [record]:
            if did_of(cited) not in by_did:
                by_did[did_of(cited)] = Citation.of(reader.record(cited))
    return list(by_did.values())
