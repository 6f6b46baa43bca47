"""Runs a command in a warm process (nsync.testbed.fork_server), for people who type it
into a shell.

The arguments are the socket of the warm process and the command. This program starts within some
hundredths of a second, because it imports nothing but the standard library.
"""

import json
import os
import socket
import sys

PROGRAM = (
    "import os, runpy, sys; os.chdir(sys.argv[1]); del sys.argv[:2]; runpy.run_path(sys.argv[0], None, '__main__')"
)
"""Runs the script that its second argument names, in the directory that the first one names."""

if __name__ == "__main__":
    path, *command = sys.argv[1:]
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as end:
        end.connect(path)
        message = json.dumps([[sys.executable, "-c", PROGRAM, os.getcwd(), *command], dict(os.environ)])
        socket.send_fds(end, [message.encode()], [1, 2])
        end.recv(64)
        end.send(b"noted")
        sys.exit(int(end.recv(64)))
