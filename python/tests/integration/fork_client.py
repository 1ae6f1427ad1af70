"""A stand-in for the Python interpreter that runs a script in `fork_server`.

usage: fork_client.py SOCKET SCRIPT [ARGUMENT]...

The script gets this process's environment, working directory, output streams and signals, and this process exits as the
script does. After a header byte that carries the streams, the client sends one line of JSON and then one byte per
signal. The server replies with the exit code, which is negative for a signal.
"""

import json
import os
import signal
import socket
import sys
from contextlib import suppress

FORWARDED_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1)


def main():
    """Run the script and exit with its status."""
    server = socket.socket(socket.AF_UNIX)
    server.connect(sys.argv[1])
    socket.send_fds(server, [b"\0"], [sys.stdout.fileno(), sys.stderr.fileno()])
    request = {"argv": sys.argv[2:], "environment": dict(os.environ), "directory": os.getcwd()}
    server.sendall(json.dumps(request).encode() + b"\n")

    def forward(number, _frame):
        with suppress(ConnectionError):  # The script may have just ended.
            server.send(bytes([number]))

    for number in FORWARDED_SIGNALS:
        signal.signal(number, forward)
    exit_code = int(server.makefile().readline())

    if exit_code < 0:
        if -exit_code in FORWARDED_SIGNALS:
            signal.signal(-exit_code, signal.SIG_DFL)
        signal.raise_signal(-exit_code)
    sys.exit(exit_code)


if __name__ == "__main__":
    main()
