"""Finds what Rucio's server lets through if it does not load nsync (R9.6, R9.7)."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from sqlalchemy.orm import Session

from nsync.errors import some_of
from nsync.instance import config
from nsync.instance.checks import Fault, Subject
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host import release
from nsync.rucio_access.host.vouching import is_vouched_for

_LOAD = "Set '[api] endpoints_add = nsync' here and for Rucio's servers, and restart them"


def without_nsync(subject: Subject) -> Iterator[Fault]:
    """Judges by this rucio.cfg. `no-guests` asks the server itself."""
    endpoints = ",".join(config.rucio_option("api", option) or "" for option in ("endpoints", "endpoints_add"))
    if "nsync" in map(str.strip, endpoints.split(",")):
        return
    me = subject.settings.me
    tx = RucioTransaction(Session(bind=subject.connection), subject.settings.charter, me)
    rses = [rse for rse in tx.rows.all_rses() if not rse.deleted]
    others = sorted(rse.name for rse in rses if not is_vouched_for(rse.attributes, lambda: me.organisation))
    has_proxy = config.rucio_option("opendata", "eos_proxy_path") or Path(release.EOS_PROXY).exists()
    if others and has_proxy and release.makes_eos_tokens():
        yield Fault(
            "with download_urls=1, anybody gets EOS tokens that Rucio makes with the certificate in [opendata]"
            f" eos_proxy_path, also for the paths that others have chosen at {some_of(others)}. {_LOAD}"
        )
    if scopes := sorted(tx.catalogue.rulings.granted_scopes(me)):
        yield Fault(f"any account of this Rucio can use the grants for {some_of(scopes)}. {_LOAD}")
