"""Finds the files whose bytes no upload or import may publish again under a new DID (R9.9)."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import NamedTuple, Optional

from nsync.common.withdrawal_reasons import is_correction
from nsync.core.namespace.fields import Identity
from nsync.core.namespace.keys import Did
from nsync.store import withdrawn
from nsync.store.catalogue import withdrawals
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.sql.queries import chunks


class WithdrawnFile(NamedTuple):
    """Describes a file whose bytes must not return."""

    did: Did
    identity: Identity
    within: Optional[Did] = None
    """The collection with which it has left; None if it was withdrawn by name."""


def named(catalogue: Catalogue) -> set[Did]:
    """Returns the DIDs that were withdrawn by name, not as the content of another. Only the logs
    tell a grantee of them, and only the home's list has those that never left."""
    stated = withdrawals.in_effect(catalogue)
    listed = {did for did, _ in withdrawn.listing(catalogue.connection)}
    as_content = {did for did, withdrawal in stated.items() if withdrawal.within is not None}
    return (listed | stated.keys()) - as_content


def without_corrected(catalogue: Catalogue, dids: Collection[Did]) -> set[Did]:
    """Leaves out the files that an import has replaced. Their wrong checksums may be right for
    other files."""
    return set(dids) - {did for did, stated in withdrawals.of(catalogue, dids).items() if is_correction(stated.reason)}


def claimed(catalogue: Catalogue, dids: Collection[Did]) -> Iterator[tuple[Did, Identity]]:
    """Yields what the logs say of these files. Their rows may have gone."""
    for some in chunks(dids):
        for did, about in catalogue.about(some).items():
            yield from ((did, file) for claim in about.claims if is_telling(file := Identity(*claim.value)))


def is_telling(file: Identity) -> bool:
    """Tells whether bytes can be recognised by this. All empty files are equal."""
    return bool(file.size and (file.adler32 or file.md5))
