"""Makes a Python process on Linux lack and refuse what one on Windows does. Elsewhere it changes
nothing. Call `imitate` before nsync is imported."""

import errno
import os
import re
import signal
import sys
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

ABSENT_MODULES = "fcntl pwd grp resource termios pty"
ABSENT_NAMES = {
    os: "O_NOFOLLOW getuid geteuid chown fchmod fork register_at_fork killpg pread pwrite statvfs sysconf mkfifo",
    signal: "SIGKILL SIGSTOP SIGHUP SIGPIPE SIGALRM",
}
_REFUSED_NAME = re.compile(r'[<>:"|?*]|[. ]$|^(?i:con|prn|aux|nul)(\.|$)')


class _Sys:
    """Names Windows as the platform. Only nsync gets it, since libraries would load DLLs."""

    platform = "win32"

    def __getattr__(self, name):
        return getattr(sys, name)


def imitate():
    if sys.platform != "linux":
        return
    import asyncio  # noqa: F401 - on Linux it needs what is removed below
    import fcntl
    import subprocess  # noqa: F401 - it would take the module msvcrt for a real Windows

    def locking(descriptor, mode, count):
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise OSError(errno.EACCES, "Permission denied") from None

    sys.modules.update(dict.fromkeys(ABSENT_MODULES.split()))
    for module, names in ABSENT_NAMES.items():
        for name in names.split():
            delattr(module, name)
    import nsync.cli.main
    import nsync.client  # noqa: F401

    for name, module in list(sys.modules.items()):
        if name.startswith("nsync.") and getattr(module, "sys", None) is sys:
            module.sys = _Sys()
    sys.modules["msvcrt"] = SimpleNamespace(locking=locking, LK_NBLCK=2, getwch=None)
    sys.stdout.reconfigure(encoding="cp1252")
    sys.addaudithook(_refuse_as_windows)


def _refuse_as_windows(event, arguments):
    """Watches the files below the current folder."""
    if event not in ("open", "os.mkdir", "os.rename", "os.remove") or isinstance(arguments[0], int):
        return
    path = Path(os.path.abspath(arguments[0]))
    if Path.cwd() not in path.parents:
        return
    made = Path(arguments[1]) if event == "os.rename" else path
    if _REFUSED_NAME.search(made.name):
        raise OSError(errno.EINVAL, "The file name is incorrect", str(made))
    if event in ("os.rename", "os.remove") and _is_open(path):
        raise OSError(errno.EACCES, "The file is being used by another process", str(path))


def _is_open(path):
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(OSError):  # it was closed meanwhile
            if os.readlink(f"/proc/self/fd/{descriptor}") == str(path):
                return True
    return False
