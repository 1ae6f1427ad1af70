"""Runs `dunlin run` on two machines with one rank each, whose link has a limited bandwidth in each direction.

usage: slow_link.py RATE ARGUMENT...

RATE is a rate of `tc`, such as 1gbit or 100mbit. The arguments are those of `dunlin run`, which must be on the `PATH`.
The machines are network namespaces, so this needs root and iproute2. Dunlin encrypts its traffic, and Gloo does not.
"""

from __future__ import annotations

import os
import secrets
import subprocess
import sys

from namespaces import SUBNET, enter_network, ip

MACHINES = 2
TIMEOUT_SECONDS = 3600


def main() -> None:
    """Runs the command, and exits with the first nonzero exit code."""
    if len(sys.argv) < 3:
        raise SystemExit(__doc__)
    enter_network(MACHINES)
    os.environ.update(DUNLIN_TOKEN=secrets.token_hex(16), GLOO_SOCKET_IFNAME="eth0", OMP_NUM_THREADS="1")
    launchers = []
    for machine in range(MACHINES):
        ip(f"netns exec m{machine} tc qdisc add dev eth0 root tbf rate {sys.argv[1]} burst 256kb latency 50ms")
        flags = ["-n", "1", f"--nnodes={MACHINES}", f"--node-rank={machine}", f"--master-addr={SUBNET}.1"]
        command = ["ip", "netns", "exec", f"m{machine}", "dunlin", "run", *flags, *sys.argv[2:]]
        launchers.append(subprocess.Popen(command))
    sys.exit(next(filter(None, (launcher.wait(TIMEOUT_SECONDS) for launcher in launchers)), 0))


if __name__ == "__main__":
    main()
