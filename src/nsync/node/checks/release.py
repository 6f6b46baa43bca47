"""Checks the release of this Rucio, and what it keeps out of nsync's reach."""

from __future__ import annotations

from collections.abc import Iterator

from rucio.common.config import config_get

from nsync.node.checks.subject import Fault, Subject
from nsync.rucio_bridge.host import release

_SHARED_PLUGINS = (
    "rucio.core.did_meta_plugins.did_column_meta.DidColumnMeta",
    "rucio.core.did_meta_plugins.json_meta.JSONDidMeta",
    "nsync.rucio_bridge.plugin.NsyncDidMeta",
)
"""The metadata plugins that keep their values in Rucio's own tables, or keep none."""


def warnings() -> list[str]:
    """Returns what an operator must know of this Rucio before it founds or joins a federation."""
    return [text for text in (release.mixed(), release.anybody_publishes()) if text]


def mixed_releases(_: Subject) -> Iterator[Fault]:
    """Finds that Rucio's server and client are of different releases."""
    if text := release.mixed():
        yield Fault(text)


def anybody_publishes(_: Subject) -> Iterator[Fault]:
    """Finds that this Rucio asks for no permission when open data are changed."""
    if text := release.anybody_publishes():
        yield Fault(text)


def installed_release(_: Subject) -> Iterator[Fault]:
    """Finds a release with which nsync is not tested."""
    if release.line_of(release.installed()) > release.line_of(release.TESTED[-1]):
        yield Fault(f"release {release.installed()} is newer than {release.TESTED[-1]}, with which nsync is tested")


def unshared_metadata(_: Subject) -> Iterator[Fault]:
    """Finds metadata plugins that keep their values outside Rucio's tables."""
    listed = config_get("metadata", "plugins", raise_exception=False, default="")
    if others := [one for one in map(str.strip, listed.split(",")) if one and one not in _SHARED_PLUGINS]:
        yield Fault(
            f"the values of {', '.join(others)} are not shared; nsync shares the columns of a DID and the keys of"
            " Rucio's JSON plugin"
        )
