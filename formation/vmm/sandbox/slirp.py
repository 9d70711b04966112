"""User-mode networking with `slirp4netns`, for a hypervisor that supports only tap devices.

`Sandbox.enter` calls `connect` after confinement, and the same import rules apply. The helper is a child of the future
hypervisor, so it has the VM's user, limits and sandbox, and dies with it. It stays in the host's network namespace, where it
makes the guest's connections and listens on its published ports. The hypervisor moves to a private namespace with only a bridge
between its tap and the helper's. Guests thus get the same libslirp and addresses as under QEMU. The helper's API socket is
removed before the hypervisor starts, so a compromised one cannot publish more ports. The node still reaches it, through a
descriptor that waits in the queue of one of the helper's sockets.

Sources: slirp4netns(1), netdevice(7); Linux, include/uapi/linux/{if_tun,sockios}.h.
"""

import json
import os
import socket
import sys
import time

from formation.core.linux.interfaces import make_bridge, make_tap, set_mtu, set_queue_length
from formation.core.linux.syscalls import CLONE_NEWNET, drop_bounding_set, enter_user_namespace

PROGRAM = "slirp4netns"
TAP = "world0"
"""The tap that the hypervisor opens."""
HELPER_TAP = "slirp0"
PORT_LOST_TEXT = "cannot publish"
KEEPER_FD = 255
"""The helper's socket in which the descriptor of its API socket waits. It is above any that is open while a VM starts."""

_BRIDGE = "bridge0"
_GUEST_ADDRESS = "10.0.2.15"
# A burst has several packets for each connection. The default queue of 1000 drops some, and those connections stall.
_QUEUE_PACKET_COUNT = 16384
# slirp4netns listens within 10 ms. This must be shorter than the node's deadline for the guard.
_START_DEADLINE_S = 20.0
_POLL_S = 0.002
# A list of all ports of the largest app.
_ANSWER_SIZE_MAX_BYTES = 2 * 1024 * 1024
_READ_SIZE_BYTES = 64 * 1024
_FAILED_STATUS = 127


def connect(program: str, run: str, *, forwards: list[str], likeness: str, alive_fd: int) -> None:
    """Move to a new network namespace in which `TAP` leads to slirp4netns.

    Args:
      program: the path of slirp4netns.
      run: a writable directory for the API socket.
      forwards: published ports, as `TRANSPORT:ADDRESS:PORT:GUEST_PORT`.
      likeness: see `Sandbox.likeness`.
      alive_fd: a descriptor that the helper keeps open until it exits.

    Raises:
      OSError: a step failed. The message contains `PORT_LOST_TEXT` if a port is taken.
    """
    path = f"{run}/uplink.sock"
    held_fd, go_fd = os.pipe()
    sender, keeper = socket.socketpair()
    helper = os.fork()
    if helper == 0:
        _become_helper(program, path, held_fd=held_fd, alive_fd=alive_fd, keeper_fd=keeper.fileno())
    keeper.close()
    # Do not map to root, so that exec drops the capabilities in this namespace.
    enter_user_namespace(CLONE_NEWNET, is_root=False)
    for name in (TAP, HELPER_TAP):
        make_tap(name)
        set_queue_length(name, _QUEUE_PACKET_COUNT)
    make_bridge(_BRIDGE, (TAP, HELPER_TAP))
    if likeness:
        name, _, mtu = likeness.partition(":")
        make_tap(name)
        set_mtu(name, int(mtu))
    drop_bounding_set()
    os.write(go_fd, b"+")
    _wait_for(helper, path)
    for forward in forwards:
        _publish(path, *forward.split(":"))
    with sender:
        api_fd = os.open(path, os.O_PATH)
        sender.sendmsg([b"+"], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, api_fd.to_bytes(4, sys.byteorder))])
        os.close(api_fd)
    os.unlink(path)


def _become_helper(program: str, path: str, *, held_fd: int, alive_fd: int, keeper_fd: int) -> None:
    try:
        os.read(held_fd, 1)
        # slirp4netns never reads stdin. Its startup messages would be mistaken for hypervisor errors.
        os.dup2(alive_fd, 0)
        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
        os.dup2(keeper_fd, KEEPER_FD)
        os.closerange(3, KEEPER_FD)
        options = ("--enable-seccomp", f"--api-socket={path}")
        os.execv(program, [program, *options, str(os.getppid()), HELPER_TAP])
    finally:
        os._exit(_FAILED_STATUS)


def _wait_for(helper: int, path: str) -> None:
    deadline_s = time.monotonic() + _START_DEADLINE_S
    while time.monotonic() < deadline_s and not os.waitpid(helper, os.WNOHANG)[0]:
        try:
            request(path, {"execute": "list_hostfwd"})
        except (FileNotFoundError, ConnectionError):
            time.sleep(_POLL_S)
        else:
            return
    raise OSError(0, f"{PROGRAM} did not start")


def _publish(path: str, transport: str, address: str, port: str, guest_port: str) -> None:
    if not add_forward(path, transport, address, int(port), guest=(_GUEST_ADDRESS, int(guest_port))):
        raise OSError(0, f"{PORT_LOST_TEXT} {port}/{transport}")


def add_forward(path: str, transport: str, address: str, port: int, *, guest: tuple[str, int]) -> bool:
    """Forward a host port to a guest's address and port, and return whether it was free."""
    arguments = {"proto": transport, "host_addr": address, "host_port": port, "guest_addr": guest[0], "guest_port": guest[1]}
    return b'"return"' in request(path, {"execute": "add_hostfwd", "arguments": arguments})


def request(path: str, command: dict[str, object]) -> bytes:
    """Send a command to the helper's API socket, and return the response. Raises `OSError`."""
    response, deadline_s = b"", time.monotonic() + _START_DEADLINE_S
    with socket.socket(socket.AF_UNIX) as helper:
        helper.settimeout(_START_DEADLINE_S)
        helper.connect(path)
        helper.sendall(json.dumps(command).encode())
        helper.shutdown(socket.SHUT_WR)
        while len(response) < _ANSWER_SIZE_MAX_BYTES and time.monotonic() < deadline_s:
            if not (data := helper.recv(_READ_SIZE_BYTES)):
                break
            response += data
    return response
