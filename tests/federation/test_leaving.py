"""Tests with real commands and nodes that members which leave strand neither data nor the charter
unawares."""

import json

import pytest

from tests.support import nodes
from tests.support.federation_commands import charter, member  # noqa: F401 - a fixture
from tests.support.idle_nodes import wait_until_idle
from tests.support.waiting import wait_until


def answer(at, *command):
    return json.loads(nodes.run(["nsync", *command, "--json"], at.environment()).stdout)


def present(at):
    return {entry["name"] for entry in charter(at)["organisations"] if entry["instances"] and not entry["has_left"]}


def serve(at):
    node = at.start()
    wait_until(lambda: "listens on" in node.said(), node.said)


def approve(at, name):
    wait_until(lambda: name in {request["name"] for request in answer(at, "approve")}, at.said)
    at.says("approve", name, "--yes")


def admit(newcomer, *members):
    joining = newcomer.start("join", members[0].invitation(), *newcomer.described)
    for at in members:
        approve(at, newcomer.name)
    assert joining.ended() == 0, joining.said()
    serve(newcomer)


@pytest.mark.long
def test_two_of_three_leave_and_switch_off_before_the_third_approves(member):  # noqa: F811
    ska, dune, cta = everybody = [member(name) for name in ("ska", "dune", "cta")]
    ska.says("init", *ska.described)
    serve(ska)
    admit(dune, ska)
    admit(cta, ska, dune)
    wait_until(lambda: all(len(present(at)) == 3 for at in everybody), ska.said)
    dune.add_scope("dune.open")
    dune.publish_dataset("dune.open", "d1")

    said = dune.says("leave", "--yes")
    assert said.index("nsync charter roots dune") < said.index("NO OTHER COPY") < said.index("dune.open:d1")
    assert "You may switch off the node" in said
    assert "KEEP THE STORAGE" in said
    dune.stop()
    wait_until(lambda: "dune wants to leave" in cta.says("approve"), cta.said)
    wait_until_idle(ska, cta)
    said = cta.says("leave", "--yes")
    assert "also signs that departure" in said
    assert "Do NOT switch off" in said
    cta.stop()

    wait_until_idle(ska)
    assert "is in effect" in ska.says("approve", "dune", "cta", "--yes")
    assert present(ska) == {"ska"}
    wait_until(lambda: "You may switch off" in nodes.run(["nsync", "leave"], cta.environment()).stderr, ska.said)
    wait_until(lambda: "dune.open:d1 (unreadable)" in str(answer(ska, "status")["notes"]), ska.said)
