"""Serves the files of one instance by XRootD: `xrootd PORT DIRECTORY [DIRECTIVE]...`.

XRootD refuses to run as root, so root gives the directory to `nobody`, who runs the server. The
server has no authorisation, and it listens on all addresses of this machine: XRootD has no option
for that.
"""

from __future__ import annotations

import os
import pwd
import shutil
import sys
from pathlib import Path

from nsync.errors import ConfigError

_CONFIG = """\
all.export /
oss.localroot {directory}
all.adminpath {directory}/.admin
all.pidpath {directory}/.admin
xrd.port {port}
xrootd.chksum adler32 md5
"""


def check() -> None:
    """Raises ConfigError if XRootD is not installed."""
    missing = [name for name in ("xrootd", "xrdcp", "xrdfs") if shutil.which(name) is None]
    if missing:
        raise ConfigError(
            f"XRootD's {', '.join(missing)} are missing; run: apt-get install xrootd-server xrootd-server-plugins"
            " xrootd-client"
        )


def main(port: str, directory: str, *directives: str) -> None:
    """Writes the configuration, and becomes the server."""
    (Path(directory) / ".admin").mkdir(exist_ok=True)
    config = Path(directory).parent / "etc" / "xrootd.cfg"
    config.write_text("\n".join([_CONFIG.format(port=port, directory=directory), *directives, ""]), encoding="utf-8")
    command = ["xrootd", "-c", str(config)]
    if os.geteuid() == 0:
        nobody = pwd.getpwnam("nobody")
        for path in (Path(directory), *Path(directory).rglob("*")):
            os.chown(path, nobody.pw_uid, nobody.pw_gid)
        command += ["-R", "nobody"]
    os.execvp(command[0], command)  # noqa: S606


if __name__ == "__main__":
    main(*sys.argv[1:])
