"""Runs all checks of an installation, also the slow ones: for `nsync doctor`.

This module works beside a Rucio whose packages cannot be imported, since that is one of the things
that it reports.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Optional

from nsync.common.clocks import wall_ms
from nsync.monitoring.causes import Cause
from nsync.rucio_access.host import release

if TYPE_CHECKING:
    from nsync.store.logs.damage import OnProgress


class CheckResult(NamedTuple):
    """The result of one check."""

    check: str
    problem: Optional[str]
    """The cause, and the command that fixes it; None if all is well."""
    is_note: bool = False
    """Tells whether it is only a note, which does not change the exit code."""
    causes: Sequence[Cause] = ()
    """What `problem` is made of. The codes are those of `nsync status`."""
    release: Optional[str] = None
    """The release of Rucio. Only the check `rucio` has it."""

    @property
    def needs_attention(self) -> bool:
        """Tells whether an operator must fix something."""
        return bool(self.problem) and not self.is_note

    def as_json(self) -> dict[str, Any]:
        """Returns the result as `nsync doctor --json` prints it."""
        codes = list(dict.fromkeys(cause.code for cause in self.causes))
        result = {"check": self.check, "problem": self.problem, "is_note": self.is_note, "codes": codes}
        return {**result, "release": self.release} if self.check == "rucio" else result


def report(read_segments: Optional[OnProgress] = None) -> list[CheckResult]:
    """Checks the instance that rucio.cfg names. Raises ConfigError beside an unsupported Rucio.

    With `read_segments`, all stored segments are verified first, and the damaged ones are recorded.
    It is called with the number of segments that are read, and the number of all.
    """
    release.require_supported()
    try:
        from nsync.monitoring.checks.outputs import diagnose
        from nsync.rucio_access.host.engine import any_engine

        results = diagnose(any_engine(), wall_ms(), read_segments)
    except (ImportError, AttributeError) as error:  # Rucio's modules are of two releases, and do not fit together
        if (mixed := release.mixed()) is None:
            raise
        text = f"{mixed}. Until then nothing else can be checked: {error}"
        return [CheckResult("rucio packages", text, causes=[Cause("mixed-releases", [text])])]
    return [result._replace(release=release.installed()) if result.check == "rucio" else result for result in results]
