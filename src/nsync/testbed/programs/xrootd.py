"""Serves the files of one instance by XRootD: `xrootd PORT DIRECTORY [DIRECTIVE]...`.

XRootD refuses to run as root, so root gives the directory to `nobody`, who runs the server. The
server has no authorisation, so it listens on the loopback address only.
"""

from __future__ import annotations

import os
import pwd
import shutil
import socket
import sys
from pathlib import Path

from nsync.errors import ConfigError
from nsync.testbed.layout import LOOPBACK

_FIRST_PASSED_SOCKET = 3
"""The file descriptor at which systemd passes a socket (sd_listen_fds(3))."""

_CONFIG = """\
all.export /
oss.localroot {directory}
all.adminpath {directory}/.admin
all.pidpath {directory}/.admin
xrd.port {port}
xrootd.chksum adler32 md5
ofs.tpc autorm pgm {xrdcp} --server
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
    common = _CONFIG.format(port=port, directory=directory, xrdcp=shutil.which("xrdcp"))
    config.write_text("\n".join([common, *directives, ""]), encoding="utf-8")
    command = ["xrootd", "-I", "v4", "-c", str(config)]
    if os.geteuid() == 0:
        nobody = pwd.getpwnam("nobody")
        for path in (Path(directory), *Path(directory).rglob("*")):
            os.chown(path, nobody.pw_uid, nobody.pw_gid)
        command += ["-R", "nobody"]
    _pass_socket(int(port))
    os.execvp(command[0], command)  # noqa: S606


def _pass_socket(port: int) -> None:
    """Opens the port on the loopback address, and passes it to the server as systemd would.

    XRootD has no option for its address, and would listen on all. One that was built without
    systemd finds its port taken, and does not start.
    """
    listening = socket.create_server((LOOPBACK, port)).detach()
    os.dup2(listening, _FIRST_PASSED_SOCKET)
    os.set_inheritable(_FIRST_PASSED_SOCKET, True)
    os.environ.update(LISTEN_FDS="1", LISTEN_PID=str(os.getpid()))


if __name__ == "__main__":
    main(*sys.argv[1:])
