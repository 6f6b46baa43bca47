"""Decides from Rucio's rows what `nsync did withdraw --delete-files` deletes (R7.22).

For example, atlas deletes a dataset, one of whose files also lies in a dataset that stays. That
file is *spared*, and the others go.

With the last replica of a file, Rucio's reaper detaches the file from all datasets, and these from
all containers. It erases closed ones that are then empty, and the members of an archive that have
no other bytes. So a DID that stays *needs* other DIDs:

    a collection or archive   needs its content, unless only other members have made that link;
    a member of an archive    needs the archive, unless it is safely stored outside of it.

The named DIDs go with all their content that nothing needs. If a named DID is needed, the plan has
an *obstacle*, and must not be carried out. Who makes a DID public (R5.9) plays no part.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterator
from typing import NamedTuple

from nsync.common.clocks import wall_ms
from nsync.core.catalogue.readings import SlotReader
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Constituent, Did, Key, Replica, did_of
from nsync.errors import ConfigError
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.scope_names import KEPT_SCOPE
from nsync.rucio_bridge.status import twins
from nsync.rucio_bridge.withdrawal import own_content, stored_files, transfers
from nsync.rucio_bridge.withdrawal.stored_files import DidRule, StoredReplica
from nsync.rucio_bridge.withdrawal.transfers import Transfer
from nsync.store import withdrawn
from nsync.store.inheritance import ContentLink, children_by_parent, reached_from
from nsync.store.sql.queries import chunks

NOT_OWN = "is in no scope of your organisation"
TWIN = "is a private DID here, which only has the name of another instance's"


class Need(NamedTuple):
    """Says that `holder` would lose a link or its bytes with `did`."""

    holder: Did
    did: Did
    link: ContentLink

    @property
    def reason(self) -> str:
        """Returns the end of a sentence about `did`."""
        return f"is also in {self.holder}" if self.link.child == self.did else f"has the only bytes of {self.holder}"


class DeletionChoice(NamedTuple):
    """Divides the named DIDs and their content."""

    named: set[Did]
    going: set[Did]
    spared: dict[Did, str]
    """What stays of the present and former content, each DID with the reason."""
    obstacles: list[Need]
    public: list[Did]
    """The named DIDs that are PUBLIC. They are refused, since a DOI may name a clean successor."""
    links: set[ContentLink]
    """The links above all these DIDs."""


class DeletionPlan(NamedTuple):
    """All that a deletion does."""

    choice: DeletionChoice
    leaving: set[Did]
    """The shared DIDs that leave the namespace."""
    affected: list[Did]
    """What stays, and loses content that only another member's link or replica gives it."""
    rules: list[DidRule]
    """The rules that end."""
    kept_by: list[str]
    """The rules that stay, and keep a file: locked ones, and those of collections above."""
    replicas: list[StoredReplica]
    """The replicas that go."""
    undeletable: dict[str, str]
    """The RSEs that cannot delete one of them, each with the reason."""
    elsewhere: list[str]
    """The other instances that have bytes of these files."""
    transfers: list[Transfer]
    """The transfers that can bring the bytes back, or may have done so."""


def plan(tx: RucioTransaction, named: Collection[Did]) -> DeletionPlan:
    """Plans the deletion of some DIDs. It reads only their content, and what lies above that.
    Raises ConfigError if one of them is a twin (R7.27)."""
    if private := sorted(twins.among(tx, named)):
        raise ConfigError(
            f"nothing is changed: {private[0]} {TWIN}, and nsync never deletes private DIDs. Leave out --delete-files"
            " to withdraw the shared DID"
        )
    choice = choose(tx, named)
    rules = [rule for rule in stored_files.rules_of(tx, choice.going) if not rule.is_locked]
    locking = {lock.rule_id for lock in stored_files.locks_of(tx, choice.going)}
    replicas = stored_files.replicas_of(tx, choice.going)
    rses = {replica.rse.fact for replica in replicas}
    rses.update(key.rse for key in _hidden(tx, choice.going) if isinstance(key, Replica))
    leaving = _leaving(tx, choice)
    return DeletionPlan(
        choice,
        leaving,
        affected=_affected(tx, choice, leaving - choice.going),
        rules=sorted(rules),
        kept_by=sorted(locking.difference(rule.id for rule in rules)),
        replicas=[replica for replica in replicas if replica.is_own],
        undeletable=stored_files.undeletable(tx, replicas),
        elsewhere=sorted({rse.instance for rse in rses} - {tx.me.name}),
        transfers=open_transfers(tx, choice),
    )


def open_transfers(tx: RucioTransaction, choice: DeletionChoice) -> list[Transfer]:
    """Returns the transfers of the files that go, and of those that the reaper has erased since an
    earlier run."""
    since_ms = {did: withdrawn.since_ms(tx.connection, did) for did in withdrawn.among(tx.connection, choice.named)}
    former = {link.child for link in own_content.links_ever(tx, since_ms)}
    former.update(*(own_content.content_since(tx, did, ms) for did, ms in since_ms.items()))
    files = choice.going | (former - tx.rows.read_states(former).keys())
    return transfers.submitted(tx, files) + transfers.forgotten(tx, files, min(since_ms.values(), default=wall_ms()))


def choose(tx: RucioTransaction, dids: Collection[Did]) -> DeletionChoice:
    """Decides which DIDs go with the named ones."""
    named, former = set(dids), own_content.links_ever(tx, dids)
    inside = _with_content(tx, named)
    inside |= _with_content(tx, own_content.replaced_versions(former, inside) - inside)
    links, states = links_above(tx, inside), tx.rows.read_states(inside)
    content = states.keys() - named

    attached = {link.child for link in links if isinstance(link, Attachment) and link.parent in inside}
    members = {link.child for link in links if isinstance(link, Constituent) and link.archive in inside}
    spared = dict.fromkeys(stored_files.safely_stored(tx, members - attached - named), "is stored outside its archive")
    spared.update({did: "is open data itself" for did in content if states[did].opendata})
    spared.update({did: NOT_OWN for did in content if not tx.charter.is_home(tx.me, did.scope)})
    spared.update(dict.fromkeys(twins.among(tx, content), TWIN))
    needs = _needs(tx, links, inside)
    spared = _with_needed(spared, needs, named, content)

    going = named | (content - spared.keys())
    left = own_content.left_behind(tx, named, former, inside)
    return DeletionChoice(
        named,
        going,
        spared=spared | left | dict.fromkeys(twins.among(tx, left), TWIN),
        obstacles=_unmet(needs, going),
        public=sorted(did for did in named & states.keys() if states[did].opendata == fields.PUBLIC),
        links=links,
    )


def objections(tx: RucioTransaction, choice: DeletionChoice, dids: Collection[Did]) -> list[str]:
    """Says why some of the chosen DIDs must no longer go, by the present rows."""
    links = tx.rows.links_above(_with_content(tx, set(dids)))
    found = [f"{need.did} {need.reason}" for need in _unmet(_needs(tx, links, choice.going), choice.going)]
    concerned = choice.going & {*dids, *(end for link in links for end in (did_of(link), link.child))}
    for did, state in sorted(tx.rows.read_states(concerned).items()):
        if state.opendata == fields.PUBLIC or (state.opendata == fields.SUSPENDED and did not in choice.named):
            found.append(f"{did} is open data in the state {state.opendata}")
    return found


def links_above(tx: RucioTransaction, dids: set[Did]) -> set[ContentLink]:
    """Returns the links above `dids`, with the hidden ones in the archives that this Rucio has."""
    stated = {key for key in _hidden(tx, dids) if isinstance(key, Constituent)}
    archives = tx.rows.read_states({link.archive for link in stated})
    hidden = {link for link in stated if link.archive in archives}
    return tx.rows.links_above(dids.union(map(did_of, hidden))) | hidden


def _hidden(tx: RucioTransaction, dids: set[Did]) -> Iterator[Key]:
    """Yields what members still state of the DIDs that have left the namespace. An earlier
    withdrawal has taken away the rows of their replicas and archives, but not the bytes."""
    reader = SlotReader(tx.catalogue.rulings)
    for some in chunks(sorted(dids.difference(own_content.shared_among(tx, dids)))):
        for about in tx.catalogue.about(some).values():
            yield from (key for key, slots in about.slots.items() if reader.standing(key, slots))


def above(dids: Collection[Did], links: Collection[ContentLink]) -> set[Did]:
    """Returns `dids` with all that contains them through `links`, at any depth."""
    parents: dict[Did, set[Did]] = {}
    for link in links:
        parents.setdefault(link.child, set()).add(did_of(link))
    return reached_from(dids, parents)


def _with_content(tx: RucioTransaction, dids: set[Did]) -> set[Did]:
    """Returns `dids` with their content. It does not enter the collections of other organisations
    below them, since these decide what is in them."""
    reached, level = set(dids), dids
    while level:
        children = {link.child for link in tx.rows.links_in(level)} - reached
        reached |= children
        level = {did for did in children if tx.charter.is_home(tx.me, did.scope)}
    return reached


def _needs(tx: RucioTransaction, links: set[ContentLink], at_risk: set[Did]) -> list[Need]:
    """Returns who needs whom. The bytes in the archives `at_risk` count for nobody."""
    packed = {link for link in links if isinstance(link, Constituent)}
    archives = {link.archive for link in packed}
    # Whoever has made an archive, a copy of it here has the bytes of its members.
    stored_here = {replica.did for replica in stored_files.replicas_of(tx, archives) if replica.is_own}
    theirs = {link for link in tx.inheritance.of_other_members(links) if did_of(link) not in stored_here}
    # The links of kept copies only stand for a rule, which keeps the files by its locks.
    needs = [Need(did_of(link), link.child, link) for link in links - theirs if did_of(link).scope != KEPT_SCOPE]

    safe = stored_files.safely_stored(tx, {link.child for link in packed})
    other_archives = stored_files.safely_stored(tx, stored_here - at_risk)
    safe.update(link.child for link in packed if link.archive in other_archives)
    return needs + [Need(link.child, link.archive, link) for link in packed if link.child not in safe]


def _with_needed(spared: dict[Did, str], needs: list[Need], named: set[Did], content: set[Did]) -> dict[Did, str]:
    """Adds to `spared` the content that they or any DID outside need, and what that needs."""
    by_holder: dict[Did, list[Need]] = {}
    for need in needs:
        if need.did in content:
            by_holder.setdefault(need.holder, []).append(need)
    spared, staying = dict(spared), deque(sorted((by_holder.keys() - content - named) | spared.keys()))
    while staying:
        for need in sorted(by_holder.get(staying.popleft(), ())):
            if need.did not in spared:
                spared[need.did] = need.reason
                staying.append(need.did)
    return spared


def _unmet(needs: list[Need], going: set[Did]) -> list[Need]:
    return sorted(need for need in needs if need.did in going and need.holder not in going)


def _leaving(tx: RucioTransaction, choice: DeletionChoice) -> set[Did]:
    """Returns the DIDs that leave the shared namespace. A deleted DID must leave, even if another
    member may publish it. A spared one leaves as in any withdrawal."""
    roots = sorted(did for did in choice.named if tx.charter.is_home(tx.me, did.scope))
    return own_content.leaving_with(tx, roots, choice.going)


def _affected(tx: RucioTransaction, choice: DeletionChoice, only_leaving: set[Did]) -> list[Did]:
    """Returns the DIDs that stay, and lose content or bytes. A DID that leaves the namespace loses
    the links and replicas of other members here."""
    links = choice.links | tx.rows.links_above(only_leaving)
    detaching = map(did_of, tx.inheritance.of_other_members(link for link in links if link.child in only_leaving))
    remote = {replica.did for replica in stored_files.replicas_of(tx, only_leaving) if not replica.is_own}
    unreadable = remote - stored_files.safely_stored(tx, remote)
    members = children_by_parent(links)  # only those of archives can be reached from files
    return sorted(above({*choice.going, *detaching, *reached_from(unreadable, members)}, links) - choice.going)
