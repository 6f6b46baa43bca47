"""Decides which values of files may be published in bulk (R7.2, R7.8, R7.28).

Sheets (`new_files`) and runs (`runs`) get the columns and JSON keys of their files only from here.
Whatever is withheld must be listed with its reason, and only the drain does that, fact by fact:

    a value that is                           so
    ----------------------------------------  ----------------------------------
    private                                   it is left out, and its file stays
    suspect of being private (`doubts`)       its file is left to the drain
    barred by a redaction                     the same
    refused by peers, or too long for a run   the same
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Optional

from nsync.core.namespace import fields, runs
from nsync.core.namespace.keys import Attribute, Did, did_of, fact_of
from nsync.core.namespace.ops import Assert, Retract
from nsync.core.namespace.sheets import extremes
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.metadata import agree, of_json
from nsync.rucio_bridge.outgoing.withholding import is_small, refusal
from nsync.store.catalogue.packed_files import PackedColumns
from nsync.store.redaction import barred

JSON_KEYS_MAX = 32
"""How many JSON keys a file in a run may have. Each takes up to two of the ops for which a block of
packed files has room (`run_index`). With short values, the file is far from any other limit."""


class BulkValues(NamedTuple):
    """The values of some files of one scope, without the private ones."""

    columns: dict[str, Sequence[Any]]
    """For each part of the identity and each column, a value or None for each file."""
    keys: dict[str, dict[str, str]]
    """The JSON keys, by field and file."""
    unfit: set[str]
    """The files of which nothing may be published in bulk."""

    def changed_keys(self, shown: PackedColumns) -> dict[str, dict[str, Optional[str]]]:
        """Returns the JSON keys in which packed files differ from what is `shown`, by field, and
        by file in the order of `shown`. A key that has gone has the value None."""
        old, changed = shown.json_keys(), {}
        index_of = dict(zip(shown.names, range(len(shown.names))))
        for field in sorted(old.keys() | self.keys.keys()):
            was, now = old.get(field, {}), self.keys.get(field, {})
            differing = {name for name, _ in was.items() ^ now.items() if name in index_of}
            names = [name for name in differing if not agree(field, was.get(name), now.get(name))]
            changed[field] = {name: now.get(name) for name in sorted(names, key=index_of.__getitem__)}
        return changed


def judge(
    tx: RucioTransaction,
    scope: str,
    names: Sequence[str],
    columns: Mapping[str, Sequence[Any]],
    documents: Mapping[str, str],
) -> BulkValues:
    """Judges the rows of the files `names`. `columns` has their shared values in the same order,
    and `documents` the JSON metadata of those that have any."""
    values = BulkValues({}, {}, set())
    for field, column in columns.items():
        if field in fields.FILE_IDENTITY:  # it is never private
            values.columns[field] = column
        elif not tx.private.has_field(field):
            values.columns[field] = column
            values.unfit.update(_unfit_files(tx, scope, field, names, column))

    keys: dict[str, dict[str, str]] = defaultdict(dict)
    for name, document in documents.items():
        of_file = of_json(tx.session, document)
        if len(of_file) > JSON_KEYS_MAX:
            values.unfit.add(name)
            continue
        for field, value in of_file:
            keys[field][name] = value
    for field, by_name in keys.items():
        if not tx.private.has_field(field):
            values.keys[field] = by_name
            values.unfit.update(_unfit_files(tx, scope, field, by_name.keys(), by_name.values()))
    return values


def _unfit_files(
    tx: RucioTransaction, scope: str, field: str, names: Iterable[str], values: Collection[Any]
) -> set[str]:
    """Returns the files whose value of `field` is suspect, barred or refused."""
    unfit = tx.doubts.suspect_files(field, names, values)
    if refused := _refused(Attribute(Did(scope, "any"), field), list(set(values) - {None})):
        unfit.update(name for name, value in zip(names, values) if value in refused)
    if field.startswith(fields.JSON_PREFIX):  # no redaction names a column
        said = (Assert(Attribute(Did(scope, name), field), value) for name, value in zip(names, values))
        unfit.update(did_of(fact_of(key)).name for key, _ in barred.among(tx.catalogue, said))
    return unfit


def _refused(key: Attribute, values: Sequence[Any]) -> set[Any]:
    """Returns the `values` that peers would not accept for `key` in a sheet or a run."""
    if refusal(Retract(key)) is not None:  # for the name of the key
        return set(values)
    if values and not isinstance(values[0], str) and all(is_small(Assert(key, value)) for value in extremes(values)):
        return set()  # numbers and GUIDs are only limited in size
    return {value for value in values if not is_small(Assert(key, value)) or len(str(value)) > runs.JSON_CHARS_MAX}
