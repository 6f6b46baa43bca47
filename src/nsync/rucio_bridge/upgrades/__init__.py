"""Lists the repairs of what earlier releases of nsync have stored. Each runs once in a database.

A migration changes only the nsync tables. A repair that needs the merge rules or Rucio's rows is a
step here, and `runner` runs it. Numbers are stored, so a new step takes the next one. Work that can
be needed again, such as after an upgrade of Rucio, belongs in `node.upkeep`.
"""

from __future__ import annotations

from nsync.rucio_bridge.upgrades import (
    earlier_faults,
    earlier_removals,
    late_rows,
    new_checks,
    outdated_dids,
    parked_twins,
    released_rows,
)
from nsync.rucio_bridge.upgrades.runner import Moment, Step

STEPS = (
    Step(1, late_rows.complete, Moment.FIRST),
    Step(2, parked_twins.repair, Moment.FIRST, marker="twins since"),
    Step(3, earlier_faults.repair, Moment.WITH_CURRENT_LOGS, marker=earlier_faults.STORED),
    Step(4, released_rows.correct_rows, Moment.LAST, marker="foreign storage"),
    Step(5, earlier_removals.search_logs, Moment.LAST, marker="searched for removals"),
    Step(8, outdated_dids.mark_outdated, Moment.LAST),
    Step(9, new_checks.look_for_slips, Moment.LAST),  # as step 7, it left out the patterns that had matched a key
    Step(10, new_checks.compare_again, Moment.LAST),  # as step 6, it did not know the cause "not-public"
    Step(11, new_checks.index_withdrawn_bytes, Moment.LAST),
)
