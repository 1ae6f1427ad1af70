"""A cluster of network namespaces, which no packet leaves. Needs root and iproute2."""

from __future__ import annotations

import os
import subprocess
import sys

#: Machine `i` has the namespace `m{i}` and the address `{SUBNET}.{i + 1}`. The bridge has the address `{SUBNET}.254`.
SUBNET = "10.88.0"


def ip(*commands: str) -> None:
    """Runs each of the commands with `ip`."""
    for command in commands:
        subprocess.run(["ip", *command.split()], check=True)


def enter_network(machines: int) -> None:
    """Restarts this script in new namespaces, and connects one namespace per machine to a bridge there."""
    if os.getpid() != 1:
        os.execvp("unshare", ["unshare", "-nmpf", "--mount-proc", "--kill-child", sys.executable, *sys.argv])
    subprocess.run(["mount", "-t", "tmpfs", "none", "/run"], check=True)
    # Without an address of its own, the bridge takes that of a port, and loses it when that port is disconnected.
    ip("link set lo up", "link add bridge0 address 02:00:00:00:00:01 up type bridge")
    ip(f"address add {SUBNET}.254/24 dev bridge0")
    for machine in range(machines):
        ip(f"netns add m{machine}", f"link add port{machine} up master bridge0 type veth peer eth0 netns m{machine}")
        ip(f"-n m{machine} address add {SUBNET}.{machine + 1}/24 dev eth0")
        ip(f"-n m{machine} link set eth0 up", f"-n m{machine} link set lo up")
