"""Runs the fuzz tests for SECONDS: `python -m tests.models.fuzz SECONDS`. msgpack uses its C
extension in the first half of the time, and not in the second half.

If atheris is installed (`pip install atheris`), it makes the inputs of the second half, and looks
for those that reach new code. Otherwise Hypothesis makes all inputs. If an input fails, its bytes
are printed.
"""

from __future__ import annotations

import importlib.util
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from hypothesis import HealthCheck, Phase, given, settings

from tests.models.fuzz import wire
from tests.models.fuzz.targets import TARGETS

ROUND = 2000


def with_hypothesis(seconds: float) -> None:
    """Tries new random inputs until the time is over, one round for each target after the other."""
    end, rounds = time.monotonic() + seconds, 0
    without_deadline = settings(
        max_examples=ROUND,
        deadline=None,
        database=None,
        suppress_health_check=list(HealthCheck),
        phases=(Phase.generate, Phase.shrink),
    )
    while time.monotonic() < end:
        for target in TARGETS.values():
            without_deadline(given(wire.hostile(target.good))(target.check))()
        rounds += 1
    print(f"{rounds * ROUND} inputs for each of {', '.join(TARGETS)}")


def with_atheris(seconds: float) -> None:
    """Looks for inputs that reach new code, beginning with the vectors. The first byte of an input
    says for which target it is. Ends the process."""
    import atheris  # type: ignore[import-not-found]

    targets, corpus = list(TARGETS.values()), Path(os.environ["NSYNC_FUZZ_CORPUS"])
    for index, target in enumerate(targets):
        for number, raw in enumerate(target.good):
            (corpus / f"{index}-{number}").write_bytes(bytes([index]) + raw)

    def one(data: bytes) -> None:
        if data:
            targets[data[0] % len(targets)].check(data[1:])

    atheris.instrument_all()
    atheris.Setup(
        [sys.argv[0], f"-max_total_time={int(seconds)}", "-max_len=4096", f"-artifact_prefix={corpus}-", str(corpus)],
        one,
    )
    atheris.Fuzz()


def main() -> int:
    if len(sys.argv) == 3:  # one of the two processes that are started below
        {"hypothesis": with_hypothesis, "atheris": with_atheris}[sys.argv[1]](float(sys.argv[2]))
        return 0
    half = str(float(sys.argv[1]) / 2)
    guided = "atheris" if importlib.util.find_spec("atheris") else "hypothesis"
    with tempfile.TemporaryDirectory() as corpus:
        for pure, how in (("", "hypothesis"), ("1", guided)):
            print(f"{how}, msgpack {'in Python' if pure else 'in C'}, {half} s", flush=True)
            environment = {**os.environ, "MSGPACK_PUREPYTHON": pure, "NSYNC_FUZZ_CORPUS": corpus}
            done = subprocess.run([sys.executable, "-m", "tests.models.fuzz", how, half], env=environment)
            if done.returncode:
                return done.returncode
    return 0


if __name__ == "__main__":
    sys.exit(main())
