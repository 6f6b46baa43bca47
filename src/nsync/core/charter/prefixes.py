"""Changes the prefixes of a member's scopes and DOIs in the charter (R5.1).

                 can be added    can be removed
    scopes       yes             no: a home keeps its scopes (`check_succession`)
    DOIs         yes             yes

No prefix may lie within that of another organisation. The change is a new version of the charter,
so more than half of the members must sign it.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Optional

from nsync.common.wording import quoted
from nsync.core.charter.charter import Organisation
from nsync.core.charter.documents import CHARTER, Document
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.charter.quorum import has_signed
from nsync.errors import ConfigError

ListedEntry = Mapping[str, Any]
"""What a charter says about an organisation, or a manifest about an instance."""


def meant_prefixes(text: str) -> list[str]:
    """Returns the prefixes that somebody means who types a list or a pattern. For a well-formed
    prefix that is the text itself.

    It is only for what people type. A signed charter may have any text as a prefix.
    """
    return [prefix for part in re.split(r"[,\s]+", text) if (prefix := part.partition("*")[0])]


def scope_mistake(prefix: str) -> Optional[str]:
    """Says what is wrong with a new scope prefix; None if nothing is."""
    wrong = re.search("[*,:'\"]|[^!-~]", prefix)
    return None if wrong is None else f"has {wrong[0]!a}, which is not allowed in a scope"


def doi_mistake(prefix: str) -> Optional[str]:
    """Says what is wrong with a new DOI prefix; None if nothing is."""
    for character in prefix:
        if character in "*, " or not character.isprintable():
            return f"has {character!a}, which is not allowed in a DOI prefix"
    return None if prefix.startswith("10.") else "is not a DOI prefix, which begins with '10.'"


def check_added(before: Optional[Organisation], after: Organisation) -> None:
    """Raises ConfigError if an organisation gets a malformed prefix. `before` is None for a
    newcomer."""
    for added, mistake_in, example in (
        (set(after.scopes).difference(before.scopes if before else ()), scope_mistake, f"{after.name}."),
        (set(after.dois).difference(before.dois if before else ()), doi_mistake, "10.5072/"),
    ):
        for prefix in sorted(added):
            if (mistake := mistake_in(prefix)) is not None:
                raise ConfigError(
                    f"the prefix {quoted(prefix)} of {after.name} {mistake}; write how the names begin, as {example!r}"
                )


def entry_with(
    known: KnownDocuments, organisation: str, scopes: Iterable[str], dois: Iterable[str], removed_dois: Sequence[str]
) -> Optional[ListedEntry]:
    """Returns the entry of a member with more prefixes, and without `removed_dois`; None if that
    changes nothing. A prefix that lies within one of its own is not added. Raises ConfigError."""
    before = entries_of(known.current_document()).get(organisation)
    if before is None:
        raise ConfigError(f"the charter has no member {organisation!r}; 'nsync charter show' lists them")
    old_dois = before.get("dois", [])
    removed = {doi.upper() for doi in removed_dois}
    if unknown := sorted(removed - {doi.upper() for doi in old_dois}):
        raise ConfigError(f"{organisation} has no DOI prefix {unknown[0]}; it has {', '.join(old_dois) or 'none'}")
    remaining_dois = [doi for doi in old_dois if doi.upper() not in removed]
    after = {
        **before,
        "scopes": _extended(before["scopes"], scopes, str),
        "dois": _extended(remaining_dois, dois, str.upper),
    }
    if _prefixes(after) == _prefixes(before):
        return None
    if "left" in before:
        raise ConfigError(f"{organisation} has left the federation, so its prefixes stay; join under another name")
    return after


def amended_members(document: Document, known: KnownDocuments) -> set[str]:
    """Returns the members that stay, and whose entries a proposal would change.

    A change is overtaken as soon as a version in effect has changed the member's entry, in this way
    or another. So a mistyped proposal ends when the right one takes effect.
    """
    if document.kind != CHARTER or document.body["version"] == 1:
        return set()
    before = entries_of(known.document(bytes.fromhex(document.body["previous"])))
    previous_index = document.body["version"] - 2  # version 1 has the index 0
    versions_since = [entries_of(known.document(version)) for version in known.charter_chain()[previous_index:]]

    amended = set()
    for name, entry in entries_of(document).items():
        if name not in before or "left" in entry or entry == before[name]:
            continue
        is_overtaken = any(entries.get(name) != before[name] for entries in versions_since)
        if not is_overtaken:
            amended.add(name)
    return amended


class LostPrefixes(NamedTuple):
    """The change of a member's prefixes in a version that has lost against a concurrent one."""

    version: int
    scopes: tuple[str, ...]
    dois: tuple[str, ...]
    removed_dois: tuple[str, ...]

    @property
    def command(self) -> str:
        """Returns the command that proposes the change again."""
        words = ["nsync", "init"]
        for option, prefixes in (("--scope", self.scopes), ("--doi", self.dois), ("--remove-doi", self.removed_dois)):
            for prefix in prefixes:
                words += [option, prefix]
        return shlex.join(words)


def lost_prefixes(known: KnownDocuments, organisation: str) -> list[LostPrefixes]:
    """Returns the changes of a member's prefixes that had a majority and are not in effect, until
    its entry changes. Prefixes that are taken now are left out, since no vote can add them."""
    member = known.member(organisation)
    if member is None:
        return []
    members = known.charter().organisations
    other_scopes = [scope for other in members if other.name != organisation for scope in other.scopes]
    other_dois = [doi.upper() for other in members if other.name != organisation for doi in other.dois]
    changes = []
    for digest in sorted(known.lines.versions.keys() - set(known.charter_chain())):
        version, document = known.lines.versions[digest], known.document(digest)
        wanted = version.organisation(organisation)
        if wanted is None or not has_signed(document, member) or organisation not in amended_members(document, known):
            continue
        scopes = tuple(new for new in wanted.scopes if new not in member.scopes and not _overlaps(new, other_scopes))
        dois = tuple(new for new in wanted.dois if new not in member.dois and not _overlaps(new.upper(), other_dois))
        removed_dois = tuple(doi for doi in member.dois if doi not in wanted.dois)
        if scopes or dois or removed_dois:
            changes.append(LostPrefixes(version.version, scopes, dois, removed_dois))
    return changes


def _overlaps(prefix: str, others: Iterable[str]) -> bool:
    return any(prefix.startswith(other) or other.startswith(prefix) for other in others)


def entries_of(charter: Document) -> dict[str, ListedEntry]:
    """Returns the entries of a charter by the names of the organisations."""
    return {entry["name"]: entry for entry in charter.body["organisations"]}


def _prefixes(entry: ListedEntry) -> tuple[set[str], set[str]]:
    return set(entry["scopes"]), set(entry.get("dois", ()))


def _extended(prefixes: Iterable[str], more: Iterable[str], normalised: Callable[[str], str]) -> list[str]:
    """Returns `prefixes`, and those of `more` that do not lie within an earlier one."""
    extended = list(prefixes)
    for prefix in more:
        if not normalised(prefix).startswith(tuple(map(normalised, extended))):
            extended.append(prefix)
    return extended
