"""Makes instances that find the changes of users by polling, not by triggers.

They use the real time, because polling compares it with the times that Rucio writes into rows.
"""

from __future__ import annotations

import time

from nsync.common.clocks import wall_ms
from nsync.rucio_bridge.capture import audit, triggers
from nsync.rucio_bridge.capture.polling import PollingSettings
from nsync.rucio_bridge.node.bridge import Bridge, WorkReport
from nsync.signing import verify
from nsync.store.sql.transactions import writing
from tests.support.databases.instances import EXPRESSION, Instance
from tests.support.fixed_keys import CHARTER, KEYS


def poll(instance: Instance, overlap_s: float = 60.0, audit_interval_s: float = 0) -> Instance:
    """Removes the triggers that capture changes. Gives `instance` a bridge that looks for changed
    rows each time it works."""
    triggers.install_live(instance.engine, capturing=False)
    me = instance.bridge.me
    polling = PollingSettings(0, overlap_s)
    instance.bridge = Bridge(
        instance.engine,
        CHARTER,
        me,
        KEYS[me.name].sign,
        verify,
        EXPRESSION,
        polling=polling,
        audit_interval_s=audit_interval_s,
    )
    return instance


def stop_polling(instance: Instance) -> None:
    """Gives `instance` a bridge that does not look for changed rows by itself."""
    me = instance.bridge.me
    instance.bridge = Bridge(instance.engine, CHARTER, me, KEYS[me.name].sign, verify, EXPRESSION)


def work(instance: Instance, later_s: float = 0) -> list[WorkReport]:
    """Does all work of the bridge, as if it were `later_s` later. Returns what was done."""
    done: list[WorkReport] = []
    for _ in range(100):
        while not (worked := instance.bridge.work(wall_ms() + int(later_s * 1000))).idle:
            done.append(worked)
        if not instance.waits_for_autovacuum():
            break
        time.sleep(0.05)
    return done


def ask_for_audit(instance: Instance) -> None:
    with writing(instance.engine) as connection:
        audit.request(connection, "asked for by a test")


def work_with_audit(instance: Instance) -> list[WorkReport]:
    """Asks for an audit, and does all work of the bridge. Returns what was done."""
    ask_for_audit(instance)
    return work(instance)


def published(done: list[WorkReport]) -> int:
    """Returns how many ops were published."""
    return sum(worked.published for worked in done)
