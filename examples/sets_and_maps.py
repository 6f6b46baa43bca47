"""Two copies of a set and of a map change at the same time, exchange bytes, and agree."""

import time

from nsync.crdt import LWWMap, ORSet


def exchange(here, there):
    """Sends each copy only what it lacks. The bytes may travel in any way, and arrive twice."""
    there.merge(here.delta(since=there.version).to_bytes())
    here.merge(there.delta(since=here.version).to_bytes())
    assert here == there


runs_at_cern = ORSet({"run1", "run2"})
runs_at_kek = runs_at_cern.copy()
runs_at_cern.clear()
runs_at_kek.update({"run2", "run3"})
exchange(runs_at_cern, runs_at_kek)
print("an addition wins over a removal:", *sorted(runs_at_cern))

at_cern = LWWMap({"title": "Muons"})
at_kek = at_cern.copy()
at_cern.update(title="Muon pairs", year=2024)
time.sleep(0.01)
at_kek.update(title="Dimuon events", licence="CC0")
exchange(at_cern, at_kek)
print("of two values, the later one wins:", at_cern["title"])
print("changes of other keys all stay:", at_kek["year"], at_cern["licence"])
