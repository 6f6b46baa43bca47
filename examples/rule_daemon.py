"""A Rucio daemon that makes a rule for each foreign PUBLIC dataset or container whose name matches.

    python rule_daemon.py 'atlas.open:data24*' MY_DISK /var/lib/rucio/rule_daemon.cursor

Run one of it, with the rucio.cfg of Rucio's other daemons. It stores its cursor after each change,
so it misses nothing if it is killed. It may then see one change twice, which does no harm.
"""

import logging
import signal
import sys
import threading
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path

from rucio.common.exception import DuplicateRule
from rucio.common.logging import setup_logging
from rucio.common.types import InternalAccount, InternalScope
from rucio.core.rule import add_rule
from rucio.daemons.common import run_daemon

from nsync import Namespace

PATTERN, RSE_EXPRESSION, CURSOR = sys.argv[1], sys.argv[2], Path(sys.argv[3])
RULE = {"copies": 1, "grouping": "DATASET", "weight": None, "lifetime": None, "locked": False, "subscription_id": None}
STOP = threading.Event()


def run_once(heartbeat_handler, **_):
    for change in namespace.changes(since=CURSOR.read_text() if CURSOR.exists() else None):
        _, _, logger = heartbeat_handler.live()
        for did, entry in change.dids(did_type="collection"):  # a container's datasets have no state of their own
            if entry is None or entry.opendata != "PUBLIC" or entry.origin == namespace.instance:
                continue
            local = namespace.in_rucio(did)  # None while it is parked; it comes again after that
            if local is not None and fnmatchcase(str(did), PATTERN):
                with suppress(DuplicateRule):  # any other error ends this round, and the next one repeats it
                    dids = [{"scope": InternalScope(local.scope), "name": local.name}]
                    add_rule(dids, InternalAccount("root"), rse_expression=RSE_EXPRESSION, **RULE)
                    logger(logging.INFO, "made a rule for %s", did)
        CURSOR.with_suffix(".new").write_text(change.cursor)
        CURSOR.with_suffix(".new").replace(CURSOR)  # so that it is never half written
        if STOP.is_set():
            return


setup_logging(process_name="rule-daemon")
signal.signal(signal.SIGTERM, lambda *_: STOP.set())
with Namespace.of_rucio(live=True) as namespace:
    run_daemon(False, STOP, "rule-daemon", partition_wait_time=0, sleep_time=1, run_once_fnc=run_once)
