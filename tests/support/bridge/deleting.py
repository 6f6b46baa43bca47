"""Runs `nsync did withdraw` and its advice, and reads what Rucio's daemons leave."""

from __future__ import annotations

import shlex
from typing import NamedTuple
from unittest.mock import patch

from rucio.core import replica
from rucio.core.rse import get_rse_id
from rucio.core.rule import add_rule
from rucio.db.sqla.constants import OpenDataDIDState

from nsync.core.namespace.keys import Did
from nsync.curation import taking_back
from tests.support import cli
from tests.support.bridge.curating import key
from tests.support.databases.instances import ROOT
from tests.support.scenarios import daemons


def did_of(text):
    return Did(*text.split(":", 1))


def withdraw(at, *arguments, during_question=None):
    """Runs the command at a test instance."""

    def of(names, dialogue):
        if during_question is not None:
            dialogue.confirm = lambda _: during_question()
        return taking_back.TakingBack(at.bridge, list(map(did_of, names)), dialogue, lambda: at.now_ms)

    with patch.object(taking_back, "of", of):
        return cli.run("did", "withdraw", *arguments)


def delete(at, *dids, **options):
    return withdraw(at, "--delete-files", "--yes", "--json", *dids, **options)


class Rucio(NamedTuple):
    """What the rows of a Rucio say."""

    links: set[tuple[Did, Did]]
    readable: set[Did]
    """The files with an available replica at any RSE, also within archives."""
    stored: set[Did]
    """The files with a replica in any state at an own RSE, also within archives."""
    rules: set[tuple[Did, str]]


def below(dids, links):
    reached = set(dids)
    while more := {child for parent, child in links if parent in reached} - reached:
        reached |= more
    return reached


def rows_of(at):
    def links(table):
        rows = at.query(f"SELECT scope, name, child_scope, child_name FROM {table}")
        return {(Did(*row[:2]), Did(*row[2:])) for row in rows}

    def files(condition):
        return below({Did(*row) for row in at.query(f"SELECT scope, name FROM replicas WHERE {condition}")}, packed)

    packed = links("archive_contents")
    is_own = "rse_id NOT IN (SELECT rse_id FROM rse_attr_map WHERE key = 'nsync_origin')"
    rules = {(Did(*row[:2]), str(row[2]).replace("-", "")) for row in at.query("SELECT scope, name, id FROM rules")}
    return Rucio(links("contents") | packed, files("state = 'A'"), files(is_own), rules)


def when_idle(at):
    """Runs the node, the judge, the undertaker and a greedy reaper until they change nothing."""
    now, before = rows_of(at), None
    while now != before:
        at.work()
        daemons.run(at, "judge-injector", "judge-evaluator", "judge-cleaner", "undertaker")
        daemons.reaper(at)
        now, before = rows_of(at), now
    return now


def advice_in(refusal):
    """Returns the commands in a refusal, which are its indented lines."""
    _, _, error = refusal.partition("Error: ")
    return [line.strip().removesuffix(" &&") for line in error.splitlines() if line.startswith("    ")]


def follow(at, command):
    """Does what a command of the advice does, for an instance without a server and a storage."""
    words = shlex.split(command)
    dids = [did_of(word) for word in words if ":" in word]
    if command.startswith("nsync did withdraw"):
        done = withdraw(at, *words[3:])
        assert done.returncode == 0, done.stderr
    elif command.startswith("nsync download"):
        assert rows_of(at).readable >= set(dids)
    elif command.startswith("nsync upload"):
        _upload(at, words[3], dids[0], [Did(dids[0].scope, word.rpartition("/")[2]) for word in words if "/" in word])
    elif command.startswith("rucio rule add"):
        for did in dids:
            at.add_rule(*did.names)
    elif command.startswith("rucio did update"):
        at.set_open(*dids[0].names, "--open" in words)
    elif command.startswith("rucio did content"):
        (at.attach if "add" in words else at.detach)(*dids[0].names, [did.names for did in dids[1:]])
    elif not command.startswith("rm -r unpacked."):
        assert command.startswith("rucio opendata did update --state suspended")
        at.set_open_data(*dids[0].names, OpenDataDIDState.SUSPENDED)


def _upload(at, rse, dataset, files):
    at.add_did(*dataset.names)
    with at.session() as session:
        rows = [{**key(file), "bytes": 10, "adler32": "00000001"} for file in files]
        replica.add_replicas(get_rse_id(rse, session=session), rows, ROOT, session=session)
        add_rule(rows, ROOT, 1, rse, "NONE", None, None, False, None, ignore_account_limit=True, session=session)
    at.attach(*dataset.names, [file.names for file in files])
