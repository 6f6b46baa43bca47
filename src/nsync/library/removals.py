"""Works out the statements that take DIDs out of the namespace."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import Optional, TypeVar, Union

from nsync.core.catalogue.opendata import UNIQUE_FIELDS
from nsync.core.charter.charter import Instance
from nsync.core.namespace import fields
from nsync.core.namespace.keys import (
    Did,
    Key,
    did_of,
    ends_of,
    fact_of,
)
from nsync.core.namespace.ops import Assert, Retract, Statement
from nsync.library import reading
from nsync.library.recipes import Recipe
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.sql.queries import chunks
from nsync.store.transaction import Transaction

_Item = TypeVar("_Item")


def removal_of(roots: Collection[Did], recursive: Optional[bool]) -> Recipe:
    """Returns the recipe of `statements.remove`, for one DID or several."""
    return Recipe(_removal, (recursive, *roots), reads=None if recursive else tuple(roots))


def joined_removals(said: Iterable[_Item]) -> Iterator[Union[_Item, Recipe]]:
    """Joins removals, so that their DIDs are looked up together. For that, one that is not
    recursive moves behind the following statements about other DIDs.

    A loop of atlas removes an old file and states a new one, a thousand times. That becomes the new
    files, and then one removal of all the old ones.
    """
    roots: dict[Did, None] = {}
    recursive: Optional[bool] = None
    for item in said:
        if isinstance(item, Recipe) and item.make is _removal:
            its_recursive, *its_roots = item.arguments
            if roots and its_recursive != recursive:
                yield removal_of(roots, recursive)
                roots = {}
            recursive = its_recursive
            roots.update(dict.fromkeys(its_roots))
            continue
        if roots and (recursive or not _is_about_others(item, roots)):
            yield removal_of(roots, recursive)
            roots = {}
        yield item
    if roots:
        yield removal_of(roots, recursive)


def _is_about_others(item: object, dids: Collection[Did]) -> bool:
    """Tells whether a removal of `dids` can move behind `item`. It cannot pass a DOI or a record
    id, which may be that of a removed DID."""
    if not isinstance(item, (Assert, Retract)) or getattr(item.key, "field", "") in UNIQUE_FIELDS:
        return False
    fact = fact_of(item.key)
    return not any(named in dids for named in (fact, *ends_of(fact)))


def _removal(tx: Transaction, me: Instance, recursive: Optional[bool], *roots: Did) -> Iterator[Statement]:
    """Retracts all about the DIDs, so that new ones of the same names inherit nothing."""
    named = set(roots)
    if recursive is None:
        _require_choice_if_suspended(tx.catalogue, named)
    yield from map(Retract, roots)
    going = _with_own_content(named, tx, me) if recursive else named
    for some in chunks(sorted(going)):
        keys = _asserted_keys(tx.catalogue, some, going) - named
        yield from tx.catalogue.allowed_statements(me, map(Retract, sorted(keys)))


def _require_choice_if_suspended(catalogue: Catalogue, dids: set[Did]) -> None:
    entries = catalogue.entries(dids)
    suspended = [did for did in dids if getattr(entries.get(did), "opendata", None) == fields.SUSPENDED]
    for link, _ in reading.children(catalogue, suspended):
        if link.child not in dids:
            raise ValueError(
                f"{did_of(link)} is SUSPENDED, and what is in it could be read again after its removal; remove its"
                " content too with recursive=True, or keep the content with recursive=False"
            )


def _asserted_keys(catalogue: Catalogue, dids: Collection[Did], going: set[Did]) -> set[Key]:
    """Returns the keys about `dids` that somebody asserts: the DIDs, their fields, replicas and
    links."""
    stated = {key: slots for about in catalogue.about(dids).values() for key, slots in about.slots.items()}
    # A link is listed under its child. So that of a child which goes too comes with the child.
    for links in reading.links_from(catalogue, dids).parts():
        stated.update(catalogue.slots([link for link in links if link.child not in going]))
    return {key for key, slots in stated.items() if any(not slot.retract for slot in slots)}


def _with_own_content(roots: set[Did], tx: Transaction, me: Instance) -> set[Did]:
    """Returns `roots` with the own DIDs in them that are neither PUBLIC nor in a collection that
    stays."""
    going, level = set(roots), roots
    while level:
        own_children = {
            link.child
            for link, entry in reading.children(tx.catalogue, level)
            if tx.charter.is_home(me, link.child.scope) and entry.opendata != fields.PUBLIC
        }
        links = (link for some in chunks(own_children) for link in reading.links_to_parents(tx.catalogue, some))
        contained_elsewhere = {link.child for link in links if did_of(link) not in going}
        level = own_children - going - contained_elsewhere
        going |= level
    return going
