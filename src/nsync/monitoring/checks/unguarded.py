"""Finds what Rucio's server lets through if it does not load nsync (R9.4, R9.6, R9.7)."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from sqlalchemy.orm import Session

from nsync.errors import some_of
from nsync.instance import config, rucio_server
from nsync.instance.checks import Fault, Subject
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host import release
from nsync.rucio_access.host.vouching import is_vouched_for
from nsync.rucio_bridge.status import waiting_states

_LOAD = rucio_server.HOW_TO_LOAD


def held_records(subject: Subject) -> Iterator[Fault]:
    """Finds the records of other members that are not PUBLIC here, for want of a filter."""
    if held := waiting_states.held(subject.connection):
        named = some_of(sorted(map(str, held)))
        yield Fault.advising(
            f"not made PUBLIC here: {named}. Otherwise Rucio's /opendata/public would list data in them that you have "
            "not published; 'nsync explain DID' names these data",
            _LOAD,
            things=len(held),
        )


def without_nsync(subject: Subject) -> Iterator[Fault]:
    """Finds what anybody can do while no server is known to load nsync."""
    if rucio_server.is_guarded(subject.connection, subject.now_ms):
        return
    if release.lets_anybody_publish():
        yield Fault.advising(f"Rucio {release.installed()} lets any account make any closed dataset PUBLIC", _LOAD)
    me = subject.settings.me
    tx = RucioTransaction(Session(bind=subject.connection), subject.settings.charter, me)
    rses = [rse for rse in tx.rows.all_rses() if not rse.deleted]
    others = sorted(rse.name for rse in rses if not is_vouched_for(rse.attributes, lambda: me.organisation))
    has_proxy = config.rucio_option("opendata", "eos_proxy_path") or Path(release.EOS_PROXY).exists()
    if others and has_proxy and release.makes_eos_tokens():
        yield Fault.advising(
            "with download_urls=1, anybody gets EOS tokens that Rucio makes with the certificate in [opendata]"
            f" eos_proxy_path, also for the paths that others have chosen at {some_of(others)}",
            _LOAD,
        )
    if scopes := sorted(tx.catalogue.rulings.granted_scopes(me)):
        yield Fault.advising(f"any account of this Rucio can use the grants for {some_of(scopes)}", _LOAD)
