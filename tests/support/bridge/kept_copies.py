"""Copies foreign data with a rule, and reads which copies are kept or deleted later."""

from __future__ import annotations

from rucio.core import rule as core_rule

from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.incoming.keeping import kept_copies
from tests.support.bridge.curating import key, status
from tests.support.databases.instances import ROOT
from tests.support.scenarios import daemons

D, C = Did("atlas", "d"), Did("atlas", "c")


def mirror(cms, did=D, locked=True, grouping="DATASET"):
    """Copies `did` to the disk of cms with a rule. Returns its id."""
    daemons.allow_transfers(cms)
    with cms.session() as session:
        (rule,) = core_rule.add_rule([key(did)], ROOT, 1, "DISK", grouping, None, None, locked, None, session=session)
    daemons.conveyor(cms)
    assert rule_of(cms, rule)["state"].name == "OK"
    return rule


def rule_of(at, rule):
    with at.session() as session:
        return core_rule.get_rule(rule, session=session)


def deleted(at):
    """Runs all daemons that can remove something. Returns the names of the files that they have
    deleted from storage."""
    daemons.run(at, "judge-evaluator", "judge-repairer", "judge-cleaner", "undertaker", "necromancer")
    daemons.abacus(at)
    return {one.name for one in daemons.reaper(at)}


def kept(at):
    with at.engine.connect() as connection:
        return {one.did: one for one in kept_copies.listing(connection)}


def found(at, instances):
    summary = status(at, instances)
    return {one.code: one.text for one in (*summary.problems, *summary.notes)}
