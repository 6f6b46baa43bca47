"""Shows that a release outlives a loss at its home: another instance mirrors it, `nsync verify`
finds a damaged and a deleted file, and Rucio's daemons fetch both from the mirror.

The operators' commands are shown with their own output. The bytes on the disks are the judge.
"""

from __future__ import annotations

import shlex
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from sqlalchemy import Engine

from nsync.common import exit_codes
from nsync.core.namespace.keys import Did
from nsync.producer.profiles import Release
from nsync.rucio_bridge.copies import tables as copies
from nsync.testbed import stock
from nsync.testbed.demo.waiting import DemoFailed, wait
from nsync.testbed.layout import RucioInstance
from nsync.testbed.site import lent_rse
from nsync.testbed.supervisor import Say


class Recovery(NamedTuple):
    files: int
    seconds: float
    """The time from the end of `nsync verify` until the files are right again."""


@dataclass(frozen=True)
class Preservation:
    """Plays the story with a release of `home`, of which nobody else has a copy yet."""

    home: RucioInstance
    mirror: RucioInstance
    release: Release
    engines: Mapping[str, Engine]
    say: Say

    def run(self) -> Recovery:
        """Raises DemoFailed or CommandFailed."""
        home, mirror, doi = self.home, self.mirror, self.release.doi
        right = stock.stored(home, self.release)
        self.say(f"only {home.name} holds {self.release.did}, so {mirror.name} mirrors it")
        self._type(mirror, "mirror", "add", doi, "--rse", lent_rse(mirror), "--yes")
        self._wait_for_both(right)
        self._type(home, "copies", doi)
        lost = self._lose_files()
        output = self._type(home, "verify", doi, code=exit_codes.ATTENTION)
        if missed := [name for name in lost if name not in output]:
            raise DemoFailed(f"'nsync verify' has not named {' and '.join(missed)}")
        started = time.monotonic()
        wait(lambda: self._wrong_files(home, right))
        recovery = Recovery(len(lost), round(time.monotonic() - started, 3))
        self.say(
            f"after {recovery.seconds:.1f} s Rucio's daemons have fetched from {mirror.name} what was lost;"
            " every SHA-256 is right"
        )
        self._wait_for_both(right)
        self._type(home, "verify", doi)
        return recovery

    def _type(self, at: RucioInstance, *arguments: str, code: int = 0) -> str:
        """Runs a command of the operator, who expects the exit code `code`. Shows and returns its
        output."""
        self.say(f"{at.name}$ {shlex.join(['nsync', *arguments])}")
        output = stock.shown(at, *arguments, code=code)
        for line in output.splitlines():
            self.say(f"  {line}".rstrip())
        return output

    def _lose_files(self) -> list[str]:
        """Damages the first file at its home, and deletes the second one, if there is one. Returns
        their names."""
        damaged, *others = sorted(stock.on_disk(self.home, self.release), key=lambda path: path.name)
        content = bytearray(damaged.read_bytes())
        content[len(content) // 2] ^= 1
        damaged.write_bytes(content)
        self.say(f"on the disk of {self.home.name}, one bit of {damaged.name} is flipped")
        for deleted in others[:1]:
            deleted.unlink()
            self.say(f"and {deleted.name} is deleted; Rucio knows of neither")
        return [path.name for path in (damaged, *others[:1])]

    def _wait_for_both(self, right: Mapping[str, str]) -> None:
        """Waits until both have the right bytes, and everybody counts two copies."""
        wait(lambda: [*self._wrong_files(self.home, right), *self._wrong_files(self.mirror, right), *self._counts()])

    def _wrong_files(self, at: RucioInstance, right: Mapping[str, str]) -> Iterator[str]:
        stored = stock.stored(at, self.release)
        return (f"{name} is missing or differs at {at.name}" for name in right if stored.get(name) != right[name])

    def _counts(self) -> Iterator[str]:
        dataset = Did(self.release.scope, self.release.dataset)
        for name, engine in self.engines.items():
            with engine.connect() as connection:
                count = copies.of(connection, [dataset]).get(dataset)
            if count is None or count.is_due or count.copies != 2:
                yield f"{name} has not counted two copies of {dataset}"
