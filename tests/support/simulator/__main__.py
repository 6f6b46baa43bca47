"""`python -m tests.support.simulator`: run the simulation for some seeds, or without end."""

from __future__ import annotations

import argparse
import itertools
import logging
import sys
import time
from collections import Counter
from collections.abc import Iterable
from typing import Optional

from nsync.errors import ConfigError
from tests.support.simulator import Failed, Simulation
from tests.support.simulator.faults import KINDS

PROGRESS_S = 60.0
"""How often the progress is printed."""
NAMED_MAX = 20
"""How many failing seeds the summary names. Each one was reported in full before."""


def main(arguments: Optional[list[str]] = None) -> int:
    """Runs the command. Returns exit code 1 if a seed failed, and 2 for arguments that make no
    sense."""
    asked = _parser().parse_args(arguments)
    logging.getLogger("nsync").addHandler(logging.NullHandler())  # refused segments are part of each run
    seeds: Iterable[int] = itertools.count(asked.seeds.start) if asked.forever else asked.seeds
    kinds = asked.faults.split(",") if asked.faults else None
    failing: list[int] = []
    happened: Counter[str] = Counter()
    done, begun = 0, time.monotonic()
    last = begun
    try:
        for seed in seeds:
            try:
                result = Simulation(seed, asked.peers, kinds).run()
                happened.update(result.faults)
                happened.update({f"end at {place}": count for place, count in result.places.items()})
            except Failed as failure:
                failing.append(seed)
                print(f"seed {seed} FAILS: {failure}\n", flush=True)
            done += 1
            if time.monotonic() - last > PROGRESS_S:
                last = time.monotonic()
                print(_sum(done, last - begun, failing), flush=True)
    except ConfigError as error:
        print(error, file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        pass
    for what, count in sorted(happened.items()):
        print(f"{count:8d}  {what}")
    print(_sum(done, time.monotonic() - begun, failing))
    return 1 if failing else 0


def _sum(done: int, seconds: float, failing: list[int]) -> str:
    rate = f"{done} seeds in {seconds:.1f} s, {done / max(seconds, 1e-9):.2f} a second; "
    named = ", ".join(map(str, failing[:NAMED_MAX])) + (", …" if len(failing) > NAMED_MAX else "")
    return rate + (f"{len(failing)} FAIL: {named}" if failing else "all hold")


def _seeds(text: str) -> range:
    """Reads one seed, or a range with both ends: `1-100`."""
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m tests.support.simulator", description=__doc__.partition(": ")[2] if __doc__ else None
    )
    parser.add_argument(
        "seeds", nargs="?", type=_seeds, default=range(100), help="one seed, or a range as 1-100 (0-99)"
    )
    parser.add_argument("--forever", action="store_true", help="go on from the first seed until it is stopped")
    parser.add_argument("--peers", type=int, help="instances in each run (drawn: 3 to 5)")
    parser.add_argument("--faults", help=f"kinds of fault, with commas between them (drawn): {', '.join(KINDS)}")
    return parser


if __name__ == "__main__":
    sys.exit(main())
