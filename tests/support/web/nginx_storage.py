"""Serves a dataset from a real nginx. A made-up member lists its files."""

from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from nsync.testbed.layout import LOOPBACK, free_ports
from tests.support.testbeds import open_directory
from tests.support.web.made_up_members import made_up
from tests.system.sites import servers


class NginxStorage(NamedTuple):
    home: Path
    variables: dict
    """What a reader needs in the environment."""

    def refusals(self):
        return (self.home / "log/nginx.log").read_text().count(" limiting ")


@contextmanager
def serving(contents, directives, zones=""):
    """Publishes the files as `s:d`. They lie in the folder `files` of the storage's home."""
    with open_directory() as home, made_up() as federation:
        for name in ("etc", "log", "tmp", "files"):
            (home / name).mkdir()
        (port,), tls = free_ports(1), servers.certificates(home)
        federation.atlas.page = len(contents)
        for name, file in federation.publish("s:d", contents).items():
            (home / "files" / name).write_bytes(contents[name])
            file["replicas"] = [{"rse": "NGINX", "instance": "atlas", "pfn": f"https://{LOOPBACK}:{port}/{name}"}]
        variables = {
            "NSYNC_FROM": federation.atlas.url,
            "NSYNC_STORAGE_CA": str(tls.authority),
            "NSYNC_PATIENCE": "",
            "XDG_CACHE_HOME": str(home / "cache"),
        }
        with servers.nginx_with(home, port, tls, f"root {home}/files; {directives}", zones):
            yield NginxStorage(home, variables)


def limiting(contents, per_s, burst):
    """Serves the files, and answers 429 above `per_s` requests a second after the first `burst`."""
    directives = f"limit_req zone=readers burst={burst} nodelay; limit_req_status 429;"
    return serving(contents, directives, f"limit_req_zone $binary_remote_addr zone=readers:1m rate={per_s}r/s;")
