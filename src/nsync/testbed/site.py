"""Describes what the site of each instance has: accounts, and storage elements with names in the
style of its experiment."""

from __future__ import annotations

from typing import Any

from nsync.testbed.layout import RucioInstance

ACCOUNTS = {"prod": "SERVICE", "alice": "USER"}
"""The accounts beside root, with their types. `prod` is an admin, since Rucio lets nobody
else publish open data. `alice` is not."""

PASSWORD = "secret"  # noqa: S105 (of every account of a testbed)

_STYLES = {
    "atlas": ("CERN-PROD_DATADISK", "CERN-PROD_LOCALGROUPDISK", "CERN-PROD_DATATAPE"),
    "cms": ("T2_CH_CERN", "T2_CH_CERN_LOCAL", "T0_CH_CERN_TAPE"),
    "belle2": ("KEK-DATA-SE", "KEK-TMP-SE", "KEK-TAPE-SE"),
}
_OTHERS = ("DISK", "SCRATCH", "TAPE")

_READ_WRITE_DELETE = {"read": 1, "write": 1, "delete": 1}
_TRANSFERS = {"third_party_copy_read": 1, "third_party_copy_write": 1}
"""The priorities of a protocol. Every operation is on, also in Rucio 38, where 0 would turn
it off. The conveyor uses the last two."""


def rse_names(instance: str) -> tuple[str, str, str]:
    """Returns the RSEs of `instance`: a disk for open data, a private disk, and a private tape."""
    return _STYLES.get(instance, _OTHERS)


def lent_rse(instance: RucioInstance) -> str:
    """Returns the RSE whose replicas everybody may read."""
    return rse_names(instance.name)[0]


def describe(instance: RucioInstance) -> dict[str, Any]:
    """Returns what `initdb` creates for `instance`."""
    open_data, disk, tape = rse_names(instance.name)
    return {
        "accounts": ACCOUNTS,
        "password": PASSWORD,
        "rses": [
            rse(open_data, _protocol(instance, open_data), is_lent=True),
            rse(disk, _protocol(instance, disk)),
            rse(tape, _protocol(instance, tape), "TAPE"),
        ],
    }


def rse(name: str, protocol: dict[str, Any], type_: str = "DISK", is_lent: bool = False) -> dict[str, Any]:
    """Returns one RSE for `initdb`."""
    return {"name": name, "type": type_, "is_lent": is_lent, "protocol": protocol}


def disk_protocol(prefix: str) -> dict[str, Any]:
    """Returns the protocol of an RSE whose files are read and written below the directory
    `prefix`."""
    return _with_domains("rucio.rse.protocols.posix.Default", "file", "localhost", 0, prefix)


def _protocol(instance: RucioInstance, name: str) -> dict[str, Any]:
    at, plugins = (instance.host("storage"), instance.storage_port), "rucio.rse.protocols"
    if instance.storage_type == "https":
        return _with_domains(f"{plugins}.webdav.Default", "https", *at, f"/{name}/")
    if instance.storage_type == "xrootd":
        return _with_domains(f"{plugins}.xrootd.Default", "root", *at, f"//{name}/")  # it wants two slashes
    return disk_protocol(f"{instance.storage}/{name}/")


def _with_domains(impl: str, scheme: str, hostname: str, port: int, prefix: str) -> dict[str, Any]:
    return {
        "impl": impl,
        "scheme": scheme,
        "hostname": hostname,
        "port": port,
        "prefix": prefix,
        "domains": {"lan": _READ_WRITE_DELETE, "wan": {**_READ_WRITE_DELETE, **_TRANSFERS}},
    }
