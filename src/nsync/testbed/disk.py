"""Finds the files of a testbed's storages on the disk, so that people can look at them, damage them
or delete them."""

from __future__ import annotations

from pathlib import Path
from typing import Optional
from urllib.parse import urlsplit

from nsync.core.namespace.keys import Did
from nsync.errors import NsyncError
from nsync.producer.release import Site, client_of
from nsync.testbed.instance import client_variables
from nsync.testbed.layout import RucioInstance
from nsync.testbed.site import rse_names
from nsync.testbed.status import answers


def paths(instance: RucioInstance, did: Did, rse: Optional[str] = None) -> list[Path]:
    """Returns where `instance` stores its replicas of a file, or of the files of a collection, in
    the order of their names. Raises NsyncError if it has none.

    Rucio says where each replica belongs. The file may be missing there.
    """
    own = rse_names(instance.name)
    if rse is not None and rse not in own:
        raise NsyncError(f"{instance.name} has no RSE {rse!r} of its own; it has {', '.join(own)}")
    if not answers(instance.server_url):
        raise NsyncError(f"the Rucio server of {instance.name} does not answer; see 'nsync testbed status'")
    with client_of(Site(instance.name, client_variables(instance))) as client:
        from rucio.common.exception import RucioException

        try:
            client.get_did(did.scope, did.name)  # for an unknown DID, Rucio lists no replicas and no error
            files = list(client.list_replicas([{"scope": did.scope, "name": did.name}], all_states=True))
        except RucioException as error:
            cause = str(error).splitlines()[0].rstrip(".")
            raise NsyncError(f"{instance.name} cannot list {did} ({cause}); check the name") from error
    on_disk = [
        _path(instance, url)
        for file in sorted(files, key=lambda file: (file["scope"], file["name"]))
        for url, replica in sorted(file["pfns"].items())
        if replica["rse"] in ([rse] if rse else own)
    ]
    if not on_disk:
        raise NsyncError(
            f"{instance.name} stores no file of {did}{f' at {rse}' if rse else ''}; 'rucio replica list file'"
            " shows who does"
        )
    return on_disk


def _path(instance: RucioInstance, url: str) -> Path:
    root = Path("/") if instance.storage_type == "files" else instance.storage
    return root / urlsplit(url).path.lstrip("/")
