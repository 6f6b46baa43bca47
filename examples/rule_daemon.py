"""A Rucio daemon that makes one rule for each foreign record whose name matches, once it is usable.

    python rule_daemon.py 'atlas.open:data24*' MY_DISK /var/lib/rucio/rule_daemon.cursor

Run it with the rucio.cfg of Rucio's other daemons. It notes each rule in a table of its own, in the
transaction that makes the rule. So it may be killed at any time, and a removed rule stays removed.
If all that you need is rules, `nsync mirror add` also has filters and a budget.
"""

import logging
import signal
import sys
import threading
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path

from rucio.common.exception import DuplicateRule, RucioException
from rucio.common.logging import setup_logging
from rucio.common.types import InternalAccount, InternalScope
from rucio.core.rule import add_rule
from rucio.daemons.common import run_daemon
from rucio.db.sqla.session import BASE, get_engine, transactional_session
from sqlalchemy import Column, MetaData, String, Table

from nsync import Namespace

PATTERN, RSE_EXPRESSION, CURSOR = sys.argv[1], sys.argv[2], Path(sys.argv[3])
RULE = {"copies": 1, "grouping": "DATASET", "weight": None, "lifetime": None, "locked": False, "subscription_id": None}
KEY = [Column("did", String(1024), primary_key=True), Column("rses", String(1024), primary_key=True)]
DONE = Table("rule_daemon_done", MetaData(schema=BASE.metadata.schema), *KEY)
STOP = threading.Event()


@transactional_session
def make_rule(did, logger, *, session):
    done = {"did": did, "rses": RSE_EXPRESSION}
    # Earlier rules have taken time, so ask again. If it is usable later, it comes again.
    if session.execute(DONE.select().filter_by(**done)).first() or not namespace.usable([did]):
        return
    local = namespace.in_rucio(did)
    session.execute(DONE.insert().values(done))  # first, so that a second daemon waits here
    dids = [{"scope": InternalScope(local.scope), "name": local.name}]
    with suppress(DuplicateRule), session.begin_nested():
        add_rule(dids, InternalAccount("root"), rse_expression=RSE_EXPRESSION, session=session, **RULE)
        logger(logging.INFO, "made a rule for %s", did)


def run_once(heartbeat_handler, **_):
    has_failed = False
    for change in namespace.usable_changes(since=CURSOR.read_text() if CURSOR.exists() else None):
        for did, entry in change.dids("collection"):  # the entry is None unless the DID is usable
            _, _, logger = heartbeat_handler.live()
            if STOP.is_set():
                return
            if entry and entry.opendata and entry.origin != namespace.instance and fnmatchcase(did, PATTERN):
                try:
                    make_rule(did, logger)
                except RucioException as error:  # the others go on, and the next round tries this one again
                    logger(logging.WARNING, "no rule for %s yet: %s", did, error)
                    has_failed = True
        if not has_failed:
            CURSOR.with_suffix(".new").write_text(change.cursor)
            CURSOR.with_suffix(".new").replace(CURSOR)  # so that it is never half written


setup_logging(process_name="rule-daemon")
signal.signal(signal.SIGTERM, lambda *_: STOP.set())
DONE.create(get_engine(), checkfirst=True)
with Namespace.of_rucio(live=True) as namespace:
    run_daemon(False, STOP, "rule-daemon", partition_wait_time=0, sleep_time=1, run_once_fnc=run_once)
