"""Checks the release of this Rucio, and what it keeps out of nsync's reach."""

from __future__ import annotations

from collections.abc import Iterator

from rucio.common.config import config_has_section
from sqlalchemy.orm import Session

from nsync.common.wording import counted
from nsync.instance.checks import Fault, Needs, Subject
from nsync.instance.config import rucio_option
from nsync.rucio_access.host import assumptions, release
from nsync.rucio_access.tables import opendata
from nsync.rucio_access.tables.rows import Rows
from nsync.rucio_access.tables.rse_rows import ZERO_IS_OFF, with_wan_priority_zero, without_null

_SHARED_PLUGINS = (
    "rucio.core.did_meta_plugins.did_column_meta.DidColumnMeta",
    "rucio.core.did_meta_plugins.json_meta.JSONDidMeta",
    "nsync.rucio_bridge.plugin.NsyncDidMeta",
)
"""The metadata plugins that keep their values in Rucio's own tables, or keep none."""


def mixed_releases(_: Subject) -> Iterator[Fault]:
    """Finds that Rucio's server and client are of different releases."""
    if text := release.mixed():
        yield Fault(text)


def untested_release(subject: Subject) -> Iterator[Fault]:
    """Finds a Rucio that is newer than the tests. Only `doctor` imports it all to compare it."""
    if not release.is_untested():
        return
    last = release.TESTED[-1]
    text = f"release {release.installed()} of Rucio is newer than {last}, the last one with which nsync is tested"
    if not subject.is_thorough:
        yield Fault(f"{text}; 'nsync doctor' names what differs")
    elif differences := assumptions.differences(release.line(last)):
        yield Fault(f"{text}, and differs from it: {'; '.join(differences)}. Upgrade nsync as soon as you can")
    else:
        yield Fault(f"{text}; the keys of its tables, and the functions that nsync replaces, are the same")


def installed_release(subject: Subject) -> Iterator[Fault]:
    """Finds what this release of Rucio cannot do, and what an upgrade of it would change."""
    name = f"release {release.installed()}"
    if not release.keeps_record_ids():
        yield Fault(f"{name} has no record ids; those of other instances are filled in after Rucio is upgraded")
    if subject.has(Needs.KNOWN_RUCIO):
        yield from _priorities(Rows(Session(bind=subject.connection), subject.settings.me.name))


def unknown_states(subject: Subject) -> Iterator[Fault]:
    """Finds open data in a state of a later Rucio."""
    for letter in opendata.unknown_states(subject.connection):
        count, example = opendata.count_with(subject.connection, letter)
        yield Fault(
            f"nsync does not know the open-data state {letter!r} of {counted(count, 'DID')}, such as {example}; it"
            " counts as SUSPENDED, and nothing new is shared through it. 'rucio opendata did list' shows all states"
        )


def _priorities(rows: Rows) -> Iterator[Fault]:
    if not release.zero_is_off():
        marked = {rse.id for rse in rows.all_rses() if rse.attributes.get(ZERO_IS_OFF) and not rse.deleted}
        if names := with_wan_priority_zero(rows.session, marked):
            yield Fault(
                f"protocols of {', '.join(names)} with priority 0 for the WAN are not shared, since 0 meant off in"
                " Rucio 38; this Rucio itself now prefers them. Turn them off (docs/operator/installing.md), or remove"
                f" the RSE attribute {ZERO_IS_OFF} to share them"
            )
        if without_null(rows.session):
            yield Fault(
                f"release {release.installed()} cannot disable an operation of a protocol, as the priorities in"
                " rse_protocols are NOT NULL since Rucio 38; docs/operator/installing.md has the SQL that fixes it"
            )
    elif names := with_wan_priority_zero(rows.session, rows.shared_rse_ids()):
        yield Fault(
            f"protocols of {', '.join(names)} are off for the WAN by priority 0, which later releases treat as the"
            " highest priority; turn them off permanently before an upgrade (docs/operator/installing.md)"
        )


def unshared_metadata(_: Subject) -> Iterator[Fault]:
    """Finds metadata plugins that keep their values outside Rucio's tables."""
    if not config_has_section("metadata"):  # as Rucio asks
        return
    plugins = rucio_option("metadata", "plugins") or ""
    if unshared := [
        plugin for plugin in map(str.strip, plugins.split(",")) if plugin and plugin not in _SHARED_PLUGINS
    ]:
        yield Fault(
            f"the values of {', '.join(unshared)} are not shared; nsync shares the columns of a DID and the keys of"
            " Rucio's JSON plugin"
        )
