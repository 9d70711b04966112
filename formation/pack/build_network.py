"""The network of a worker: a loopback interface, and on demand the internet without what is near; see `build_room`."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from formation.core.errors import HostError
from formation.core.interfaces import set_up
from formation.core.kernel import hold_to_parent

_SLIRP = "slirp4netns"
_SLIRP_START_S = 20.0
NAME_SERVER = "10.0.2.3"
"""slirp4netns's own, which asks this machine's."""


def start_network(process: int) -> subprocess.Popen[bytes]:
    """Connect the network of a process's namespace to the internet, in the launcher; returns who does so, to be killed.

    Raises:
      HostError: slirp4netns is missing, or cannot.
    """
    ready_fd, is_ready_fd = os.pipe()
    options = ("--configure", "--mtu=65520", "--disable-host-loopback", "--enable-sandbox", f"--ready-fd={is_ready_fd}")
    places = (f"--userns-path=/proc/{process}/ns/user", "--netns-type=path", f"/proc/{process}/ns/net", "tap0")
    try:
        helper = subprocess.Popen(
            (_SLIRP, *options, *places),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            pass_fds=[is_ready_fd],
            preexec_fn=hold_to_parent,
        )
    except FileNotFoundError as exc:
        raise HostError("RUN --network needs slirp4netns", hint="apt install slirp4netns, or ./bootstrap setup") from exc
    finally:
        os.close(is_ready_fd)
    if os.read(ready_fd, 1) != b"1":
        _, said = helper.communicate(timeout=_SLIRP_START_S)
        lines = said.decode(errors="replace").strip().splitlines()
        raise HostError(
            f"slirp4netns failed: {lines[-1] if lines else 'it ended'}", hint="does this machine have /dev/net/tun?"
        )
    os.close(ready_fd)
    return helper


def set_up_loopback() -> None:
    """Let the worker's own 127.0.0.1 work, and let every port of it be taken: servers are tried in builds.

    Raises:
      OSError: the kernel refuses.
    """
    set_up("lo")
    # The right to take low ports is one over the network, and a command's user namespace owns none.
    Path("/proc/sys/net/ipv4/ip_unprivileged_port_start").write_text("0")


def refuse_networks(networks: tuple[str, ...]) -> None:
    """Let nothing in the worker's network reach these; slirp's own 10.0.2.0/24 is a nearer route.

    Raises:
      HostError: iproute2 is missing, or cannot.
    """
    lines = "".join(f"route add prohibit {network}\n" for network in networks)
    done = subprocess.run(("ip", "-batch", "-"), input=lines.encode(), capture_output=True, check=False)
    if done.returncode:
        raise HostError(f"ip: {done.stderr.decode(errors='replace').strip()[-200:]}", hint="apt install iproute2")
