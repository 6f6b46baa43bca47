"""Lists the slowest SQL statements and functions of each node in one workload.

    python -m benchmarks.life column_changed [--files 5000]

The profiler makes Python slower than it is. The seconds of the statements are those of the clock.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

from benchmarks.life.lab import Lab, write
from benchmarks.life.nodes import Node, exchange
from benchmarks.life.workloads import ATTACHMENTS, SINGLE, WORKLOADS, Writer

CHANGESETS = 20


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.life", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("workload", choices=WORKLOADS)
    parser.add_argument("--files", type=int, default=5000, help="of the release")
    options, writer = parser.parse_args(), Writer()
    warm_up = writer.warm_up()
    if options.workload in SINGLE:
        changes = list(writer.single(CHANGESETS))
    elif options.workload in ATTACHMENTS:
        changes = list(writer.attachments(options.files))
    else:
        changes = list(writer.bulk(options.files))
    with ExitStack() as stack:
        lab = Lab(stack, writer.used, warm_up)
        for change in changes:
            with _profiled(lab.nodes if change.name == options.workload else ()):
                if change.name in SINGLE:
                    for sql in change.transactions:
                        write(lab.atlas.user, [sql])
                        exchange(lab.atlas, lab.cms)
                else:
                    lab.measure(change)
            if change.name == options.workload:
                return
            if change.name not in SINGLE:
                lab.vacuum()
                lab.check()
        belle2 = lab.new_member()
        with _profiled([belle2]):
            belle2.work(lab.cms)


@contextmanager
def _profiled(nodes: Sequence[Node]) -> Iterator[None]:
    for node in nodes:
        node.call("begin_profile")
    yield
    for node in nodes:
        node.call("end_profile")


if __name__ == "__main__":
    main()
