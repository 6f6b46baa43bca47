"""Holds what the operator selects at a source, and gives its scopes their names here."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterator
from functools import cache
from typing import NamedTuple

from nsync.core.charter.charter import Charter, Instance
from nsync.core.namespace.keys import Did

OPEN_DATA, BY_SCOPE, BY_RSE = "open-data", "scope", "rse"
COLUMNS, COLLECTIONS, ALL = "columns", "collections", "all"


class SourceChoice(NamedTuple):
    """Holds the options of `nsync import rucio` that decide what is here afterwards."""

    select: str = OPEN_DATA
    scopes: tuple[str, ...] = ()
    rse: str = "OpenData=True"
    schemes: tuple[str, ...] = ()
    prefix: str = ""
    renames: tuple[tuple[str, str], ...] = ()
    metadata: str = COLLECTIONS
    publish: bool = False
    ignores_states: bool = False

    def stored(self, url: str, vo: str) -> str:
        """Returns the choice as text, which is the same for the same choice."""
        values = {key: sorted(value) if isinstance(value, tuple) else value for key, value in self._asdict().items()}
        return json.dumps({**values, "url": url, "vo": vo})

    def has_scope(self, scope: str) -> bool:
        """Tells whether DIDs of this scope can be selected."""
        return not self.scopes or scope in self.scopes


class UnfitData(Exception):
    """Reports a DID that cannot be imported until somebody changes it, or the options."""


class LocalScopes:
    """Gives each scope of the source its name here. No two get the same."""

    def __init__(
        self,
        choice: SourceChoice,
        charter: Charter,
        me: Instance,
        received: Callable[[], set[str]],
        imported: Collection[str],
    ) -> None:
        """`received` asks the source for the scopes that it has received from other members.
        `imported` are its scopes from which DIDs are here."""
        self._received, self._wanted = cache(received), {*choice.scopes, *imported}
        self._choice, self._charter, self._me = choice, charter, me
        self._names: dict[str, str] = {}
        self._sources: dict[str, str] = {}
        self._met: set[str] = set()

    def can_select(self, scope: str) -> bool:
        """Tells whether DIDs of this scope can be selected."""
        return self._choice.has_scope(scope) and not (self._is_received(scope) or self.is_own_copy(scope))

    def is_own_copy(self, scope: str) -> bool:
        """Tells whether the source has a scope only as a member that has received it from this
        organisation. Its DIDs then repeat what is here, and say nothing about it. That does not
        hold for one that --scope names, or that was imported before."""
        return self._is_ours(scope) and scope not in self._wanted and scope in self._received()

    def is_selected_here(self, name: str) -> bool:
        """Tells whether a scope that the options select can have this name here."""
        return any(map(self._choice.has_scope, self._named(name)))

    def _is_received(self, scope: str) -> bool:
        """With --prefix, such data would return to the federation under a second name."""
        return not self._is_ours(scope) and scope in self._received()

    def did(self, did: Did) -> Did:
        """Returns the name that a DID has here. Raises UnfitData."""
        return Did(self.scope(did.scope), did.name)

    def scope(self, scope: str) -> str:
        """Returns the name that a scope has here. Raises UnfitData."""
        if scope not in self._names:
            self._met.add(scope)
            if self._is_received(scope):
                raise UnfitData(f"the source has received the scope {scope} from another member, so it is not imported")
            name = self.proposed(scope)
            if not self._is_ours(name):
                organisation = self._charter.organisation(self._me.organisation)
                ours = organisation.scopes if organisation is not None and organisation.scopes else ("PREFIX",)
                raise UnfitData(
                    f"the scope {name} does not begin with a prefix of your organisation ({', '.join(ours)}); add"
                    f" --prefix {ours[0]} or --rename {scope}=SCOPE, or narrow the selection with --scope"
                )
            if (other := self._sources.setdefault(name, scope)) != scope:
                raise UnfitData(f"the scopes {other} and {scope} would both be {name} here; add --rename {scope}=SCOPE")
            self._names[scope] = name
        return self._names[scope]

    def proposed(self, scope: str) -> str:
        """Returns the name that the options give to a scope, whether or not it can have it."""
        return dict(self._choice.renames).get(scope) or (scope if self._is_ours(scope) else self._choice.prefix + scope)

    def at_source(self, name: str) -> set[str]:
        """Returns the scopes of the source that can have this name here; only one, once it was
        met."""
        scopes = self._named(name)
        return scopes if len(scopes) == 1 else {scope for scope in scopes if not self.is_own_copy(scope)}

    def _named(self, name: str) -> set[str]:
        if name in self._sources:
            return {self._sources[name]}
        candidates = {name, name.removeprefix(self._choice.prefix), *dict(self._choice.renames)}
        return {scope for scope in candidates if scope and self.proposed(scope) == name}

    def unused_renames(self, rses: Collection[str]) -> Iterator[str]:
        """Says which --rename has given a name to no scope that was met, and to none of `rses`."""
        for old, new in sorted(self._choice.renames):
            if old not in self._met and old not in rses:
                yield f"--rename {old}={new} matches no selected scope or RSE; is {old} its name at the source?"

    def unused_prefix(self) -> Iterator[str]:
        """Says so if no scope that was met has needed --prefix."""
        renames, prefix = dict(self._choice.renames), self._choice.prefix
        if prefix and all(scope in renames or self._is_ours(scope) for scope in self._met):
            yield f"--prefix {prefix} changes no scope: each is renamed, or has a prefix of your organisation"

    def _is_ours(self, scope: str) -> bool:
        return self._charter.is_home(self._me, scope)
