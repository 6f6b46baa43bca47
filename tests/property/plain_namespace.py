"""Says in plain sets and dicts what one home shows after its own statements, one by one.

It is written from the manual, and uses nothing of nsync. A statement is the name of a function of
nsync with its arguments. The first letter of a DID's name is its type.
"""

from __future__ import annotations

from copy import deepcopy
from itertools import count

_MOMENTS = count(1)


def kind(did):
    return did.partition(":")[2][0]


class PlainNamespace:
    def __init__(self):
        self.dids, self.grants, self.bad = set(), set(), set()
        self.attached, self.claimed = {}, {}  # when it was said
        self.closing = {}  # when, and whether it was a close
        self.states, self.metadata, self.paths = {}, {}, {}
        self.last_states = {}  # also of the removed DIDs
        self.has_rse = False

    # ---- what is shown

    def shown(self):
        links = self.links()
        dids = {
            did: {
                "closed": None if kind(did) == "f" else self.is_closed(did),
                "state": self.states.get(did),
                "has DOI": did == self.doi_owner(),
                "metadata": {key: value for (about, key), value in self.metadata.items() if about == did},
                "content": {child for parent, child in links if parent == did},
                "replicas": [(self.paths[did], did in self.bad)] if self.has_rse and did in self.paths else [],
            }
            for did in self.dids
        }
        return dids, self.grants.copy()

    def is_closed(self, did):
        return did in self.states or self.closing.get(did, (0, False))[1]

    def doi_owner(self):
        return min(self.dids & self.claimed.keys(), key=self.claimed.get, default=None)

    def links(self):
        found = []
        first_kinds = {}
        for (parent, child), moment in sorted(self.attached.items(), key=lambda pair: pair[1]):
            fits = {parent, child} <= self.dids and kind(parent) + kind(child) in ("df", "cd", "cc")
            is_late = self.is_closed(parent) and moment > self.closing.get(parent, (0, False))[0]
            is_like_the_first = fits and not is_late and first_kinds.setdefault(parent, kind(child)) == kind(child)
            if is_like_the_first and parent not in below(child, found):
                found.append((parent, child))
        return found

    # ---- statements

    def say(self, statements):
        """What a rule overrules at the end of the call is forgotten. What waits stays. A DID
        that is still there stays SUSPENDED, and a removed one does not become PUBLIC, unless the
        call republishes it."""
        suspended = {did for did, state in self.states.items() if state == "SUSPENDED"}
        removed = {did for did, state in self.last_states.items() if state == "SUSPENDED"} - self.states.keys()
        first_moment = next(_MOMENTS)
        for function, *arguments in statements:
            getattr(self, function)(*arguments)
        for did in suspended & (self.dids | self.states.keys()):
            if ("republish", did) not in statements:
                self.states[did] = self.last_states[did] = "SUSPENDED"
        for did in removed:
            if self.states.get(did) == "PUBLIC" and ("republish", did) not in statements:
                del self.states[did]
                self.last_states[did] = "SUSPENDED"
        links, owner = self.links(), self.doi_owner()
        for link, moment in list(self.attached.items()):
            if moment > first_moment and link not in links and set(link) <= self.dids and not self.is_late(link):
                del self.attached[link]
        for did, moment in list(self.claimed.items()):
            if moment > first_moment and did in self.dids and did != owner:
                del self.claimed[did]

    def is_late(self, link):
        parent, _ = link
        return self.is_closed(parent) and self.attached[link] > self.closing.get(parent, (0, False))[0]

    def say_again(self, statements):
        """A retry changes nothing that is shown."""
        again = deepcopy(self)
        again.say(statements)
        if again.shown() == self.shown():
            self.__dict__ = again.__dict__

    def dataset(self, did):
        self.dids.add(did)

    container = file = dataset

    def attach(self, parent, child):
        link, before = (parent, child), dict(self.attached)
        self.attached[link] = next(_MOMENTS)
        if link in before and set(link) <= self.dids and link not in self.links():
            self.attached = before

    def detach(self, parent, child):
        self.attached.pop((parent, child), None)

    def close(self, did):
        self.closing[did] = (next(_MOMENTS), True)

    def reopen(self, did):
        self.closing[did] = (next(_MOMENTS), False)

    def opendata(self, did, state):
        if not self.closing.get(did, (0, False))[1]:
            self.close(did)
        self.states[did] = self.last_states[did] = state

    def republish(self, did):
        self.opendata(did, "PUBLIC")

    def doi(self, did):
        if did not in self.claimed or did not in self.dids:
            self.claimed[did] = next(_MOMENTS)

    def set_metadata(self, did, key, value):
        self.metadata[did, key] = value

    def delete_metadata(self, did, key):
        self.metadata.pop((did, key), None)

    def rse(self):
        self.has_rse = True

    def remove_rse(self):
        self.has_rse = False

    def replica(self, did, path):
        self.paths[did] = path

    def replica_state(self, did, state):
        (self.bad.add if state == "BAD" else self.bad.discard)(did)

    def remove_replica(self, did):
        self.paths.pop(did, None)
        self.bad.discard(did)

    def grant(self, instance, scope, verb):
        self.grants.add((instance, scope, verb))

    def revoke(self, instance, scope):
        self.grants = {grant for grant in self.grants if grant[:2] != (instance, scope)}

    def remove(self, root, recursive):
        going, links = {root}, self.links()
        while recursive:
            held = {child for parent, child in links if parent in going and self.states.get(child) != "PUBLIC"}
            held_elsewhere = {child for parent, child in links if parent not in going}
            if not (more := held - held_elsewhere - going):
                break
            going |= more
        self.dids -= going
        self.bad -= going
        for by_did in (self.claimed, self.closing, self.states, self.paths):
            for did in going:
                by_did.pop(did, None)
        self.metadata = {key: value for key, value in self.metadata.items() if key[0] not in going}
        self.attached = {link: moment for link, moment in self.attached.items() if going.isdisjoint(link)}


def below(did, links):
    """Returns a DID and all that is in it."""
    return {did}.union(*(below(child, links) for parent, child in links if parent == did))
