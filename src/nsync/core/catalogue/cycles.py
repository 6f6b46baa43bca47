"""Decides which attachments between containers are hidden, so that no cycle is left (R6.3).

An attachment of a container to a container is hidden if its child (the head) reaches its parent
(the tail) through attachments with smaller keys, hidden ones included. In other words, the youngest
attachment of every cycle is hidden. The order of arrival does not matter.

This is fast for two reasons. First, an attachment is hidden exactly if, once it and all with
smaller keys are added, its two ends lie in one strongly connected component. Components only grow
while attachments are added in the order of their keys. So a bisection finds the moment at which two
ends come together for all attachments at once: in E log E steps for any shape, without recursion.
Second, a changed attachment can only change others of its own component, which lies below its head
and above its tail. Both directions are walked in turns, and the one that ends first limits the
work.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Callable, NamedTuple

from nsync.core.namespace.keys import Attachment, Did

Order = tuple[Any, ...]
Arc = tuple[int, Any, Any]
"""(position in the order of keys, tail, head)"""
ReadAttachments = Callable[[Collection[Did]], Iterable[Attachment]]
"""Returns the attachments next to the given containers, in one direction."""


def affected(changed: Collection[Attachment], below: ReadAttachments, above: ReadAttachments) -> set[Attachment]:
    """Returns the attachments that may lie on a cycle with one of `changed`. `below` and `above`
    read the attachments between containers below and above given ones."""
    edges = _neighbourhood(changed, below, above)
    component = components((0, edge.parent, edge.child) for edge in edges)
    on_cycles = {edge for edge in edges if component[edge.parent] == component[edge.child]}
    changed_components = {component[edge.parent] for edge in on_cycles.intersection(changed)}
    return {edge for edge in on_cycles if component[edge.parent] in changed_components}


def _neighbourhood(changed: Collection[Attachment], below: ReadAttachments, above: ReadAttachments) -> set[Attachment]:
    """Returns the attachments among all containers below `changed`, or among all above them,
    whichever are fewer. Each cycle through one of `changed` lies within both."""
    down = _Reachable({edge.child for edge in changed}, below)
    up = _Reachable({edge.parent for edge in changed}, above)
    while down.frontier and up.frontier:
        cheaper = down if down.cost <= up.cost else up
        cheaper.step()
    finished = up if down.frontier else down
    edges = finished.edges.union(changed)
    return {edge for edge in edges if edge.parent in finished.seen and edge.child in finished.seen}


class _Reachable:
    """Collects everything that can be reached from some containers in one direction, level by
    level."""

    def __init__(self, start: set[Did], read: ReadAttachments) -> None:
        self.frontier = set(start)
        self.seen = set(start)
        self.edges: set[Attachment] = set()
        self.cost = 0
        self._read = read

    def step(self) -> None:
        """Reads the next level."""
        edges = set(self._read(self.frontier))
        self.cost += len(edges) + len(self.frontier)
        self.edges |= edges
        self.frontier = {end for edge in edges for end in (edge.parent, edge.child)} - self.seen
        self.seen |= self.frontier


class _Interval(NamedTuple):
    """A step of the bisection. The ends of each arc lie in different components when the first
    `low` arcs are added, and in one component when the first `high` are."""

    low: int
    high: int
    arcs: list[Arc]


def hidden(orders: Mapping[Attachment, Order]) -> list[Attachment]:
    """Returns the attachments to hide, given the keys of all that the other rules show. The names
    decide between equal keys."""
    edges = sorted(orders, key=lambda edge: (orders[edge], edge))
    never = len(edges) + 1  # the moment for arcs that lie on no cycle
    to_hide: list[Attachment] = []
    intervals = [_Interval(0, never, _numbered_arcs(edges))]
    while intervals:
        interval = intervals.pop()
        if interval.high - interval.low > 1:
            intervals += [half for half in _halves(interval) if half.arcs]
            continue
        # The moment is found. The arc that was added at that moment has closed a cycle.
        for position, _, _ in interval.arcs:
            if position == interval.high:
                to_hide.append(edges[position - 1])
    return sorted(to_hide)


def _numbered_arcs(edges: Sequence[Attachment]) -> list[Arc]:
    """Returns an arc for each attachment, with positions from 1, and with numbers for the DIDs."""
    dids = {end for edge in edges for end in (edge.parent, edge.child)}
    numbers = {did: number for number, did in enumerate(dids)}
    return [(position, numbers[edge.parent], numbers[edge.child]) for position, edge in enumerate(edges, 1)]


def _halves(interval: _Interval) -> tuple[_Interval, _Interval]:
    """Splits the arcs into those that lie on a cycle by the middle of the interval, and the
    others."""
    middle = (interval.low + interval.high) // 2
    component = components((position, tail, head) for position, tail, head in interval.arcs if position <= middle)
    sooner: list[Arc] = []
    later: list[Arc] = []
    for position, tail, head in interval.arcs:
        if position <= middle and component[tail] == component[head]:
            sooner.append((position, tail, head))
        else:
            # Each component becomes one node, so the later half does not need the arcs within it.
            later.append((position, component.get(tail, tail), component.get(head, head)))
    return _Interval(interval.low, middle, sooner), _Interval(middle, interval.high, later)


def components(arcs: Iterable[Arc]) -> dict[Any, Any]:
    """Returns for each end of an arc a node that represents its strongly connected component
    (Kosaraju: two walks, no recursion)."""
    heads: dict[Any, list[Any]] = {}
    tails: dict[Any, list[Any]] = {}
    for _, tail, head in arcs:
        heads.setdefault(tail, []).append(head)
        heads.setdefault(head, [])
        tails.setdefault(head, []).append(tail)
    # In this order, a walk against the arcs reaches only the component of its root.
    component: dict[Any, Any] = {}
    for root in reversed(_finished(heads)):
        if root in component:
            continue
        component[root] = root
        stack = [root]
        while stack:
            for tail in tails.get(stack.pop(), ()):
                if tail not in component:
                    component[tail] = root
                    stack.append(tail)
    return component


def _finished(heads: Mapping[Any, Collection[Any]]) -> list[Any]:
    """Returns the nodes in the order in which a depth-first walk leaves them."""
    seen: set[Any] = set()
    order: list[Any] = []
    for root in heads:
        if root in seen:
            continue
        seen.add(root)
        path = [(root, iter(heads[root]))]
        while path:
            node, rest = path[-1]
            for head in rest:
                if head not in seen:
                    seen.add(head)
                    path.append((head, iter(heads[head])))
                    break
            else:
                path.pop()
                order.append(node)
    return order
