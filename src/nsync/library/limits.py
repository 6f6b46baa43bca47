"""Refuses a call of `publish` that is above a limit, before any of it is applied.

A stream is read only up to the statement that exceeds the limit. Metadata that exceed theirs only
together with what the namespace has already are found like any other statement without effect.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TypeVar, Union

from more_itertools import consume

from nsync.core.catalogue.dids import META_BYTES_MAX, META_FIELDS_MAX, META_RULE
from nsync.core.log.segment import CHANGESET_SEGMENTS_MAX, OPS_BYTES_MAX, OPS_MAX, split_into_changesets
from nsync.core.namespace import fields, large_values
from nsync.core.namespace.keys import Attribute, Did, Key
from nsync.core.namespace.ops import ACKNOWLEDGE, Assert, OpContent, Retract, count_ops
from nsync.library import packing
from nsync.library.packing import Packed
from nsync.library.recipes import Recipe
from nsync.library.statements import Said
from nsync.library.without_effect import Reason, WithoutEffect

_Item = Union[OpContent, Recipe]
_P = TypeVar("_P", bound=Packed)


def packed(said: Iterable[Said], instance: str) -> list[Packed]:
    """Returns what `packing.packed` yields. Raises ValueError if that is more than a changeset
    holds, and NoEffect if a DID gets more metadata than it can show."""
    items = _with_values_that_fit(_with_joined_counted(packing.flattened(said, instance)))
    return in_one_changeset(packing.packed(items))


def in_one_changeset(items: Iterable[_P]) -> list[_P]:
    """Returns all `items`, if one changeset holds them. Raises ValueError."""
    taken: list[_P] = []

    def ops() -> Iterator[bytes]:
        for item in items:
            taken.append(item)
            yield item if isinstance(item, bytes) else ACKNOWLEDGE  # a recipe counts as one small op

    changesets = split_into_changesets(ops())
    consume(iter(next(changesets, ())))
    if next(changesets, None) is None:
        return taken
    size = sum(len(item) for item in taken if isinstance(item, bytes))
    count = sum(count_ops(item) if isinstance(item, bytes) else 1 for item in taken)
    if size / OPS_BYTES_MAX > count / OPS_MAX:
        raise _too_large(f"{size >> 20} MiB")
    raise _too_large(f"{count:,} files and other changes")


def _too_large(amount: str) -> ValueError:
    return ValueError(
        f"nothing is published: the call is too large, since its first {amount} already exceed a changeset;"
        " divide it into several calls"
    )


def _with_joined_counted(items: Iterable[_Item]) -> Iterator[_Item]:
    """Yields `items`, and counts those that packing joins or skips without yielding an op: removals
    of DIDs, and a collection that a loop states with each file."""
    count_max = CHANGESET_SEGMENTS_MAX * OPS_MAX
    recipes = collections = name_chars = 0
    for item in items:
        if isinstance(item, Recipe):
            recipes += 1
            name_chars += sum(len(named.name) for named in item.arguments if isinstance(named, Did))
        elif isinstance(item, Assert) and isinstance(item.key, Did) and not packing.is_file(item.value):
            collections += 1
        if recipes > count_max or collections > count_max:
            raise _too_large(f"{count_max + 1:,} files and other changes")
        if name_chars > CHANGESET_SEGMENTS_MAX * OPS_BYTES_MAX:
            raise _too_large(f"{name_chars >> 20} MiB")
        yield item


def _with_values_that_fit(items: Iterable[_Item]) -> Iterator[_Item]:
    """Yields `items`, and adds up their JSON values, which wait in memory until they are packed."""
    sizes: dict[Key, dict[str, int]] = {}  # of the JSON keys that each DID has got so far
    total_bytes = parts_bytes = 0
    for item in items:
        if isinstance(item, Recipe):  # it may remove DIDs, with their keys
            for key in list(sizes) if item.reads is None else item.reads:
                sizes.pop(key, None)
        elif isinstance(item, (Assert, Retract)) and isinstance(item.key, Attribute):
            did, field = item.key.fact, item.key.field
            if isinstance(item, Retract):
                sizes.get(did, {}).pop(field, None)
            elif field.startswith(fields.JSON_PREFIX) and isinstance(item.value, str):
                size = len(item.value.encode(errors="replace"))
                total_bytes += size
                _add(sizes, did, field, size)
            elif (large := large_values.named_by(field, item.value)) is not None:  # it follows its parts
                total_bytes += parts_bytes
                if large.field.startswith(fields.JSON_PREFIX):
                    _add(sizes, did, large.field, parts_bytes)
                parts_bytes = 0
            elif large_values.is_part(item.value):
                _, part = item.value
                parts_bytes += len(part)
            if total_bytes > CHANGESET_SEGMENTS_MAX * OPS_BYTES_MAX:
                raise _too_large(f"{total_bytes >> 20} MiB")
        yield item


def _add(sizes: dict[Key, dict[str, int]], did: Key, field: str, size: int) -> None:
    """Notes the size of a value. Raises NoEffect if its DID then has too much."""
    if len(sizes) > packing.STRETCH_DIDS_MAX:  # the catalogue still finds what is missed by this
        sizes.clear()
    by_field = sizes.setdefault(did, {})
    by_field[field] = size
    total_bytes = sum(by_field.values())
    if len(by_field) > META_FIELDS_MAX or total_bytes > META_BYTES_MAX:
        amount = f"{len(by_field)} keys with {total_bytes} bytes"
        reason = f"{field} of {did}: with it the call sets {amount}, but {META_RULE}; put them into a file"
        raise WithoutEffect(1, 0, [Reason(reason)]).as_error()
