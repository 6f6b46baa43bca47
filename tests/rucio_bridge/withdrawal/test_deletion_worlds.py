"""Holds `nsync did withdraw --delete-files` to R7.22, with Rucio's daemons as the judge.

The daemons first run until they are idle, which gives the world without the command. After a
refusal, the test follows the printed steps.
"""

from __future__ import annotations

import json
import shlex
from contextlib import nullcontext

import pytest

from tests.support import released
from tests.support.bridge.deleting import advice_in, below, delete, did_of, follow, rows_of, when_idle
from tests.support.bridge.deletion_worlds import FOREIGN, OWN, build, is_made_at_cms, parse, worlds
from tests.support.histories.old_node import worked_by
from tests.support.plugins.repetitions import seeds

BATCHES = 120
DIRECTED = {
    "private dataset": "f1; f2; group:d1 > f1, closed; group:c > d1, closed; d2 > f1 f2, SUSPENDED, ruled, named",
    "archive of another record": "f1, packed; f2, packed; z > f1 f2; d1 > f1, PUBLIC; d2 > z, SUSPENDED, ruled, named",
    "secret in an archive": "f1, packed; f2, packed, named; z > f1 f2; d > z, PUBLIC, ruled",
    "a user's archive": "f1, PUBLIC, named; group:f2, packed; group:z > f1 f2, ruled; group:d > z, closed",
    "only rule above": "f1; f2; d1 > f1; d2 > f1 f2, SUSPENDED, named; group:c > d2, closed, ruled",
    "another member's link": "atlas:f; atlas:d1 > f, named; cms:d2 > f, closed; group:c > d2, closed",
    "a rule that the withdrawal moves": "atlas:f, named; cms:d > f; c > d, ruled, named",
    "local link in a foreign dataset": "f; d1 > f, named; cms:d2 > f",
}
ALONE = {name: {"texts": [text]} for name, text in DIRECTED.items()}


@pytest.mark.parametrize("texts", [list(DIRECTED.values())], ids=["directed"])
def test_a_deletion_takes_the_secret_and_harms_no_bystander(either, texts):
    play(either, texts)


@pytest.mark.parametrize("batch", seeds(1, BATCHES))
def test_so_it_is_in_all_small_worlds(federation, batch):
    play(federation, worlds()[batch::BATCHES])


@pytest.mark.long
@pytest.mark.parametrize("batch", ["directed", *range(0, BATCHES, 20)])
def test_so_it_is_in_a_database_of_release_0_8_before_the_node_has_run(federation, batch):
    texts = list(DIRECTED.values()) if batch == "directed" else worlds()[batch::BATCHES]
    play(federation, texts, worked_by(released.RELEASE_0_8, federation))


def play(instances, texts, first_nodes=None):
    atlas, cms, _ = instances
    nodes = {text: parse(text, f"_{number}") for number, text in enumerate(texts)}
    with first_nodes or nullcontext():
        build(atlas, cms, [node for its in nodes.values() for node in its])
        before = when_idle(atlas)

    open_before = dids_in(atlas, "dids_opendata")
    answers, last_steps, shared = {}, {}, set(atlas.catalogue())
    for text in nodes:
        heads, rows = atlas.bridge.peer_log.heads(), rows_of(atlas)
        done = answers[text] = delete(atlas, *named_in(nodes[text]))
        if not done.stdout:
            assert (done.returncode, atlas.bridge.peer_log.heads(), rows_of(atlas)) == (1, heads, rows), text
            assert "nothing is withdrawn" in done.stderr, text
            assert is_entangled(nodes[text]), text
            *steps, last_steps[text] = advice_in(done.stderr)
            for step in steps:
                follow(atlas, step)
    left = shared.difference(atlas.catalogue())
    prepared = when_idle(atlas)
    for text, step in last_steps.items():
        answers[text] = delete(atlas, *shlex.split(step)[3:])
    after = when_idle(atlas)
    assert open_before & dids_in(atlas, "dids") <= dids_in(atlas, "dids_opendata"), "a record that stays keeps its rows"

    for text, done in answers.items():
        try:
            judge(nodes[text], done, before, prepared if text in last_steps else before, after)
            if text not in last_steps:
                leaving = json.loads(done.stdout)["deleted"]["leaving"]
                assert {str(node.did) for node in nodes[text] if node.did in left} == set(leaving)
        except AssertionError as error:
            raise AssertionError(f"in the world {text}\n{done.stderr}") from error


def dids_in(at, table):
    return set(at.query(f"SELECT scope, name FROM {table}"))


def named_in(nodes):
    return {node.did for node in nodes if "named" in node.traits}


def is_entangled(nodes):
    """Tells whether anything could need the named data, or keep them."""
    inside = below(named_in(nodes), [(node.did, child) for node in nodes for child in node.children])
    for node in nodes:
        is_theirs = node.kind in "dc" and all(is_made_at_cms(node.did, child, nodes) for child in node.children)
        if node.did not in inside and inside.intersection(node.children) and not is_theirs:
            return True
        states = {"PUBLIC"} if "named" in node.traits else {"DRAFT", "PUBLIC", "SUSPENDED"}
        if node.did in inside and (node.did.scope not in OWN or node.traits & states):
            return True
        if node.kind == "z" and any(other.did in node.children and "packed" not in other.traits for other in nodes):
            return True
    return False


def judge(nodes, done, before, prepared, after):
    """`prepared` is the world after the steps of a refusal, which detach what is to go."""
    assert done.stdout, "the steps have not led to a deletion"
    answer, dids, named = json.loads(done.stdout)["deleted"], {node.did for node in nodes}, named_in(nodes)
    going, listed = (set(map(did_of, answer[field])) for field in ("dids", "affected"))
    assert all(str(did) in done.stderr for did in going | listed), "the question shows the plan"

    # The lists are no excuse: they have what was named, and nothing else.
    inside = below(named, before.links)
    archives = {node.did for node in nodes if node.kind == "z" and below([node.did], before.links) & named}
    assert named <= going <= inside | archives
    assert going == inside or is_entangled(nodes)
    theirs = {node.did for node in nodes for child in node.children if is_made_at_cms(node.did, child, nodes)}
    assert all(below([did], before.links) & theirs for did in listed & dids)

    # No bystander is harmed.
    bystanders = dids - going - listed
    detached = {link for link in before.links - prepared.links if link[0] in dids and not is_made_at_cms(*link, nodes)}
    assert {child for _, child in detached} <= named | archives
    assert {link for link in prepared.links - after.links if link[0] in bystanders} == set()
    assert below(bystanders, prepared.links) & (before.readable - after.readable) == set()
    at_cms = below({node.did for node in nodes if node.did.scope == FOREIGN and node.kind in "fz"}, before.links)
    assert (dids - going - at_cms) & (before.stored - after.stored) & before.readable == set()
    ended = {rule for did, rule in prepared.rules if did in dids} - {rule for _, rule in after.rules}
    assert ended == set(answer["rules"])

    # The secret is gone, unless a rule on or above another member's collection keeps it.
    if done.returncode == 0:
        assert going & after.stored == set()
    else:
        assert answer["kept_by"]
        assert {rule for did, rule in prepared.rules if did in listed} >= set(answer["kept_by"])
