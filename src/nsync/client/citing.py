"""Finds the records that must be cited for data (docs/user/citing.md)."""

from __future__ import annotations

from typing import Optional, Union

from nsync.client.reader import DataNotFound, Reader, did_of, printable
from nsync.records.citation import Citation


def cite(what: Union[str, int], reader: Optional[Reader] = None) -> list[Citation]:
    """Returns the citation of each record that `what` names: a DID, a pattern, a DOI or a record
    id. For a file or a dataset within records, it returns those of the nearest ones.

    Raises DataNotFound for data that are not open data, and the errors of `Reader`.
    """
    if reader is None:
        with Reader() as own:
            return cite(what, own)
    found: dict[str, Citation] = {}
    for record in reader.records(what):
        if record["state"] is None:
            raise DataNotFound(printable(f"{did_of(record)} is not open data, and is in no record; cite one that is"))
        for cited in record["within"] or [record]:
            if did_of(cited) not in found:
                found[did_of(cited)] = Citation.of(reader.record(cited))
    return list(found.values())
