"""Words the warnings of a round about what it leaves as it is, each with the way to change that."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress

from nsync.core.namespace.fields import PUBLIC
from nsync.core.namespace.keys import Did
from nsync.errors import some_of
from nsync.importing.remote.calls import RucioCalls
from nsync.importing.remote.choice import LocalScopes, UnfitData
from nsync.importing.remote.connection import SourceError
from nsync.importing.writer.importer import Importer


def on_unclaimed(importer: Importer, scopes: LocalScopes) -> Iterator[str]:
    """Names the PUBLIC data of a restored sidecar that no import follows."""
    dids = importer.unclaimed(scopes.is_selected_here)
    with importer.database.reading() as tx:
        entries = tx.catalogue.entries(dids)
    if public := sorted(str(did) for did, entry in entries.items() if getattr(entry, "opendata", None) == PUBLIC):
        yield (
            f"since the database was restored, no import has updated these PUBLIC data: {some_of(public)}; repeat the"
            " import that made them, or take them back with 'nsync did withdraw'"
        )


def on_suspended(importer: Importer, dids: Collection[Did]) -> Iterator[str]:
    """Names what stays SUSPENDED here, although the source suspends neither it nor a parent."""
    if dids and (names := sorted(map(str, set(dids) - importer.hidden()))):
        yield (
            f"these data have no state at the source, and stay SUSPENDED here: {some_of(names)}; to publish them, run"
            " the import with --publish if a scope or a rule selects them, or else make them PUBLIC at the source"
        )


def on_file_metadata(calls: RucioCalls, file: Did) -> Iterator[str]:
    """Names a key of a file that is not imported."""
    with suppress(SourceError, UnfitData, KeyError):
        if keys := {*calls.rows([file])[file].columns, *calls.json_keys(file)} - {"guid", "events"}:
            text = f"files have metadata that are not imported, such as {min(keys)} of {file}"
            yield f"{text}; --metadata all imports them"
