"""The rooms in which a build's steps happen: namespaces around the worker, and tighter ones around each command of a Formfile.

Commands are hostile by assumption. Theory of operation:

    node ─▶ launcher ─▶ worker, root of a user namespace A ─▶ command, root of a user namespace B inside A

1. *Ids.* What is root in A is a user on this machine who owns nothing else (`formation.pack.build_ids`). So a file that is
   set-user-id root in an image is harmless here, and the same works for an ordinary user's node by /etc/subuid.
2. *The worker* is process 1 of its own namespace of process ids: with it ends everything that a step started. It has its own
   mounts, host name, System V objects and network; it sees the machine's files as a stranger does, for it runs its tools.
3. *A command* sees the tree of its step as an overlay, a few devices, its own /proc and nothing else: the machine's mounts
   are gone from its namespace. It has the few capabilities that dpkg needs, can gain no others (no further user namespaces, no
   mounts), and a filter refuses system calls that only reach for the kernel. From B it cannot touch the worker, though both
   look like root.
4. *Network*: none but a loopback interface of its own; or, on demand, slirp4netns, which forwards from this machine. Addresses
   of the machine itself and of private networks are then refused by routes that a command cannot change.
5. *Limits* are kept by the worker (`build_watch`), and by the kernel for the count of threads: B is counted as a whole against
   what A allows it (user_namespaces(7); Linux, kernel/ucount.c). None of that needs control groups, which not every node has.

Sources: namespaces(7), pivot_root(2), seccomp(2); bubblewrap, and runc's default mounts and masks.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
from pathlib import Path

from formation.core.errors import HostError
from formation.core.kernel import (
    CLONE_NEWCGROUP,
    CLONE_NEWIPC,
    CLONE_NEWNET,
    CLONE_NEWNS,
    CLONE_NEWPID,
    CLONE_NEWUSER,
    CLONE_NEWUTS,
    MS_BIND,
    MS_NODEV,
    MS_NOEXEC,
    MS_NOSUID,
    MS_PRIVATE,
    MS_READ_ONLY,
    MS_REC,
    PR_SET_DUMPABLE,
    call,
    hold_to_parent,
)
from formation.core.nearby import PRIVATE_NETWORKS, own_addresses
from formation.pack.build_ids import write_maps
from formation.pack.build_network import (
    NAME_SERVER,
    refuse_networks,
    set_up_loopback,
    start_network,
)

OPEN_PLACE = "/mnt"
"""Where a worker has the build folder: any folder that every system has, for the mount is its own."""
GIVEN = "/run/formation"
"""Where a command sees what it is given."""
FURNITURE = ("dev", "proc", "sys", "run", "tmp", "etc")
"""Folders that every command needs, from the lowest tree of all, which is in no image."""
FURNITURE_FILES = ("etc/hosts", "etc/resolv.conf")
# What a program expects of /dev; terminals come by devpts.
_DEVICES = ("null", "zero", "full", "random", "urandom", "tty")
_DEVICE_LINKS = {"fd": "/proc/self/fd", "stdin": "/proc/self/fd/0", "stdout": "/proc/self/fd/1", "stderr": "/proc/self/fd/2"}
# As runc masks them; what is a file and what a folder differs.
_PROC_MASKED = ("kcore", "keys", "latency_stats", "timer_list", "sched_debug", "sysrq-trigger", "acpi", "scsi", "kallsyms")
_SHARED_MEMORY = b"mode=1777,size=256m"
_RUN_OPTIONS = b"mode=755,size=256m"


# ---- the worker's room


def enter_worker_room(*, has_network: bool) -> None:
    """Return as root of a user namespace, process 1 of its own; the processes outside wait, and end as that one does.

    Args:
      has_network: whether it can reach the internet.

    Raises:
      HostError: this machine does not allow it, or lacks a program.
      OSError: the kernel refuses.
    """
    near = (*PRIVATE_NETWORKS, *own_addresses()) if has_network else ()
    outside, inside = socket.socketpair()
    child = os.fork()
    if child:
        inside.close()
        _look_after(child, outside, has_network=has_network)
    outside.close()
    hold_to_parent()
    try:
        call(
            "unshare",
            CLONE_NEWUSER | CLONE_NEWNS | CLONE_NEWPID | CLONE_NEWIPC | CLONE_NEWUTS | CLONE_NEWCGROUP | CLONE_NEWNET,
        )
    except OSError as exc:
        inside.sendall(f"{exc.strerror}".encode())
        os._exit(1)
    inside.sendall(b"+")
    if inside.recv(1) != b"+":
        os._exit(1)
    inside.close()
    os.setgroups([])
    os.setresgid(0, 0, 0)
    os.setresuid(0, 0, 0)
    hold_to_parent()
    first = os.fork()
    if first:
        _end_as(first)
    hold_to_parent()
    # Process 1 is hit by no signal from within that it does not handle.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    # Else the files of a command in /proc, by which it gets its ids, would not be this process's.
    call("prctl", PR_SET_DUMPABLE, 1, 0, 0, 0)
    call("mount", None, b"/", None, MS_REC | MS_PRIVATE, None)
    # Programs make absolute paths of ours, and the folders above may be closed to this user.
    call("mount", b".", OPEN_PLACE.encode(), None, MS_BIND, None)
    os.chdir(OPEN_PLACE)
    call("sethostname", b"build", 5)
    set_up_loopback()
    if near:
        refuse_networks(near)


def _look_after(child: int, line: socket.socket, *, has_network: bool) -> None:
    """In the launcher: give the new namespace its ids and its network, then wait."""
    helper: subprocess.Popen[bytes] | None = None
    try:
        said = line.recv(200)
        if said != b"+":
            why = said.decode(errors="replace") or "it ended"
            raise HostError(
                f"this machine allows no user namespaces to build in: {why}",
                hint="as root: sysctl user.max_user_namespaces=10000; in a container: allow unshare(2)",
            )
        write_maps(child)
        if has_network:
            helper = start_network(child)
        line.sendall(b"+")
        line.close()
    except BaseException:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
        raise
    _, status = os.waitpid(child, 0)
    if helper is not None:
        helper.kill()
        helper.wait()
    os._exit(os.waitstatus_to_exitcode(status) & 0xFF)


def _end_as(child: int) -> None:
    _, status = os.waitpid(child, 0)
    os._exit(os.waitstatus_to_exitcode(status) & 0xFF)


# ---- a step's tree


def stack_trees(folder: str, lowers: tuple[str, ...], *, has_furniture: bool) -> str:
    """Mount the step's tree over those that it stands on; returns where. What is written lands in `FOLDER/upper`.

    Args:
      folder: the step's.
      lowers: highest first.
      has_furniture: whether folders that a running system needs are there, even if no lower tree has them.

    Raises:
      OSError: the kernel refuses.
    """
    root = f"{folder}/root"
    for name in ("upper", "work", "root", "nothing"):
        os.mkdir(f"{folder}/{name}")
    # There must be one at least.
    stack = ":".join((*lowers, "furniture" if has_furniture else f"{folder}/nothing"))
    # Nothing here outlives a crash, so nothing need be on disk at once: `volatile` spares dpkg's many fsyncs.
    options = f"lowerdir={stack},upperdir={folder}/upper,workdir={folder}/work,userxattr,volatile"
    call("mount", b"overlay", root.encode(), b"overlay", MS_NODEV, options.encode())
    return root


def furnish(root: str, *, given: str, has_network: bool) -> None:
    """Put into a tree what a command needs of a running system.

    Raises:
      HostError: the tree has a link where a folder must be.
      OSError: the kernel refuses.
    """
    for name in FURNITURE:
        if os.path.islink(f"{root}/{name}") or not os.path.isdir(f"{root}/{name}"):
            raise HostError(f"/{name} in the image is no folder", hint="remove what COPY or the base puts there")
    _mount("tmpfs", f"{root}/dev", MS_NOSUID | MS_NOEXEC, b"mode=755,size=64k")
    for name in _DEVICES:
        _bind(f"/dev/{name}", f"{root}/dev/{name}")
    for name, target in _DEVICE_LINKS.items():
        os.symlink(target, f"{root}/dev/{name}")
    for name in ("shm", "pts"):
        os.mkdir(f"{root}/dev/{name}")
    _mount("tmpfs", f"{root}/dev/shm", MS_NOSUID | MS_NODEV, _SHARED_MEMORY)  # noqa: S108 - the build's own
    _mount("devpts", f"{root}/dev/pts", MS_NOSUID | MS_NOEXEC, b"newinstance,ptmxmode=0666,mode=0620")
    os.symlink("pts/ptmx", f"{root}/dev/ptmx")
    _mount("proc", f"{root}/proc", MS_NOSUID | MS_NODEV | MS_NOEXEC, None)
    for name in _PROC_MASKED:
        path = f"{root}/proc/{name}"
        if os.path.isdir(path):
            _mount("tmpfs", path, MS_READ_ONLY, b"size=0")
        elif os.path.exists(path):
            _bind("/dev/null", path)
    _mount("tmpfs", f"{root}/sys", MS_READ_ONLY | MS_NOSUID | MS_NODEV | MS_NOEXEC, b"size=4k")
    _mount("tmpfs", f"{root}/run", MS_NOSUID | MS_NODEV, _RUN_OPTIONS)
    os.mkdir(f"{root}/run/lock")
    os.chmod(f"{root}/run/lock", 0o1777)  # noqa: S103 - as in any Debian
    if given:
        os.mkdir(f"{root}{GIVEN}")
        _bind(given, f"{root}{GIVEN}")
    _give_text(root, "hosts", "127.0.0.1\tlocalhost build\n::1\tlocalhost\n")
    _give_text(root, "resolv.conf", f"nameserver {NAME_SERVER}\n" if has_network else "")


def _give_text(root: str, name: str, text: str) -> None:
    """A file in /etc for the command only. Where the image has a link, most often into /run, its target is made."""
    place, source = f"{root}/etc/{name}", f"{root}/run/.{name}"
    if os.path.islink(place):
        target = os.path.normpath(os.path.join("/etc", os.readlink(place)))
        if target.startswith("/run/"):
            os.makedirs(os.path.dirname(root + target), exist_ok=True)
            Path(root + target).write_text(text)
        return
    Path(source).write_text(text)
    _bind(source, place)


def _mount(kind: str, place: str, flags: int, options: bytes | None) -> None:
    call("mount", kind.encode(), place.encode(), kind.encode(), flags, options)


def _bind(source: str, place: str) -> None:
    if not os.path.exists(place):
        os.close(os.open(place, os.O_CREAT | os.O_RDONLY | os.O_CLOEXEC, 0o644))
    call("mount", source.encode(), place.encode(), None, MS_BIND, None)
