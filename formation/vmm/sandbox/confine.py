"""Enter new namespaces and drop all privileges before executing the hypervisor.

Every VM start waits for this module, so it imports only cheap standard modules. The caller validates the `Sandbox`. Any failed
step aborts the start, so nothing runs half confined.

The guard calls `prepare` before it forks, so that its child is pid 1 of a new pid namespace and cannot see or signal other
processes. The child calls `enter`, which builds a new root on a small tmpfs from clones of the permitted mounts, detaches the
old root, switches to the VM's user id and permanently drops all capabilities. Without root, the same steps run in a user
namespace that maps only the node's user.

Sources: mount_setattr(2), pivot_root(2), user_namespaces(7), capabilities(7), landlock(7). bubblewrap and Firecracker's jailer
take the same steps.
"""

import ctypes
import os

from formation.core.linux.architecture import host_architecture
from formation.core.linux.interfaces import TUN, attach_tap
from formation.core.linux.syscalls import (
    CLONE_NEWIPC,
    CLONE_NEWNET,
    CLONE_NEWNS,
    CLONE_NEWPID,
    CLONE_NEWUTS,
    LANDLOCK_ABSTRACT_SOCKETS,
    MS_PRIVATE,
    MS_REC,
    PR_SET_KEEPCAPS,
    PR_SET_NO_NEW_PRIVS,
    call,
    drop_bounding_set,
    enter_user_namespace,
    landlock_version,
    restrict_files,
    set_capabilities,
    syscall,
)
from formation.vmm.sandbox import cgroup, egress
from formation.vmm.sandbox.mounts import NO_DEVICES, NO_PROGRAMS, NO_SUID, READ_ONLY, begin_root, clone, finish_root

TYPE_CHECKING = False
if TYPE_CHECKING:  # Importing `typing` is too slow.
    from collections.abc import Callable

    from formation.vmm.sandbox.egress_supervisor import Supervisor

# LANDLOCK_ACCESS_FS_REMOVE_DIR to _MAKE_SYM: all rights that create or remove directory entries.
_LANDLOCK_NAMES, _LANDLOCK_LINKS = 0x1FF0, 1 << 12
_LANDLOCK_MOVES = 1 << 13
"""Renames between directories. They are denied by default, and cannot be allowed before Landlock version 2."""
_PR_CAP_AMBIENT, _PR_CAP_AMBIENT_RAISE = 47, 2
_CAP_NET_BIND_SERVICE, _CAP_SYS_ADMIN = 10, 21
_SIGKILL = 9
_RLIMIT_MEMLOCK, _UNLIMITED = 8, 2**64 - 1
# S_IFMT and S_IFSOCK, to avoid importing `stat`.
_FORMAT, _SOCKET = 0o170000, 0o140000
# MPOL_BIND of set_mempolicy(2).
_BIND = 2


class Sandbox:
    """The confinement of one process, passed to the guard as `NAME=VALUE` arguments.

    Call `prepare` in the parent, `enter` in the child, and `drop` in the parent after the child has exited.
    """

    LISTS: "tuple[str, ...]" = ("read", "device", "share", "forward", "reach", "limit")
    TEXTS: "tuple[str, ...]" = ("folder", "run", "tap", "uplink", "likeness", "place")

    def __init__(self) -> None:
        self.user = -1
        """User and group id; -1 keeps the caller's, inside a user namespace."""
        self.folder = ""
        """The VM's directory, mounted at the same path. File ownership decides what is writable."""
        self.run = ""
        """The only directory in which the process may create and remove entries."""
        self.read: list[str] = []
        """Files and directories that are mounted read-only at the same paths."""
        self.device: list[str] = []
        self.share: list[str] = []
        """Directories shared with the guest, in the format of `virtiofsd.serve`."""
        self.servers: list[int] = []
        """The pids that end with their servers, after `prepare`."""
        self.locks_memory = False
        """Whether it may lock all of its memory, which passed-through devices need for DMA."""
        self.has_huge_pages = False
        """Whether it may use transparent huge pages, which suits a guest that returns no free memory."""
        self.may_enable_dumps = False
        """Whether it may raise its limit for core dumps."""
        self.memory_node = -1
        """NUMA node to bind all memory to; -1 for none."""
        self.low_ports = False
        """Whether it may listen on ports below 1024."""
        self.may_mount = False
        """Whether it keeps the capability to mount in its own namespace. It is not among the arguments."""
        self.network = True
        """Whether it stays in the host's network namespace; otherwise it has no network."""
        self.reach: list[str] = []
        """Egress rules in the format of `egress.restrict`; empty allows everything."""
        self.has_bpf = False
        """Whether BPF enforces the egress rules; otherwise `prepare` starts a `supervisor`."""
        self.supervisor: Supervisor | None = None
        self.mbit = 0
        """Bandwidth limit in Mbit/s; 0 is unlimited."""
        self.tap = ""
        """A tap in another network namespace to pass as an open descriptor, as `NAMESPACE:NAME`; empty for none."""
        self.uplink = ""
        """Path of slirp4netns, which connects a private network namespace to the outside; empty for none."""
        self.forward: list[str] = []
        """The ports that slirp4netns publishes."""
        self.likeness = ""
        """A dummy interface, as `NAME:MTU`, from which the hypervisor reads the mesh tap's MTU; empty for none."""
        self.tap_fd = -1
        """The descriptor of `tap` after `enter`, or of a tap that the guard inherits instead."""
        self.alive_fd = self.ended_fd = -1
        """With an `uplink`: the write end of a pipe that slirp4netns keeps open, and the read end that detects its exit."""
        self.place = ""
        """Path of the cgroup; empty for none."""
        self.is_scope = False
        """Whether systemd created the cgroup."""
        self.limit: list[str] = []
        """cgroup control files, as `NAME=VALUE`."""

    def arguments(self) -> list[str]:
        """Encode the sandbox as arguments for the guard."""
        arguments = [
            f"user={self.user}",
            f"folder={self.folder}",
            f"run={self.run}",
            f"locks_memory={self.locks_memory:d}",
            f"has_huge_pages={self.has_huge_pages:d}",
            f"memory_node={self.memory_node}",
            f"low_ports={self.low_ports:d}",
            f"network={self.network:d}",
            f"has_bpf={self.has_bpf:d}",
            f"mbit={self.mbit}",
            f"tap={self.tap}",
            f"tap_fd={self.tap_fd}",
            f"uplink={self.uplink}",
            f"likeness={self.likeness}",
            f"place={self.place}",
            f"is_scope={self.is_scope:d}",
        ]
        arguments += [f"read={path}" for path in self.read]
        arguments += [f"device={path}" for path in self.device]
        arguments += [f"share={share}" for share in self.share]
        arguments += [f"forward={forward}" for forward in self.forward]
        arguments += [f"reach={rule}" for rule in self.reach]
        arguments += [f"limit={limit}" for limit in self.limit]
        return arguments

    @classmethod
    def parse(cls, arguments: list[str]) -> "Sandbox":
        """Decode the result of `arguments`."""
        sandbox = cls()
        for argument in arguments:
            name, _, value = argument.partition("=")
            if name in cls.LISTS:
                getattr(sandbox, name).append(value)
            else:
                setattr(sandbox, name, value if name in cls.TEXTS else int(value))
        return sandbox

    def prepare(self, apply_limits: "Callable[[], None]" = lambda: None) -> None:
        """Create the cgroup, the servers of shares, and a pid namespace for the next child. Raises `OSError`."""
        if self.place:
            cgroup.create_cgroup(self.place, self.limit, is_scope=self.is_scope)
            self._filter_traffic(f"{self.place}/{cgroup.MEMBER}")
        if self.reach and not self.has_bpf:
            from formation.vmm.sandbox import egress_supervisor

            self.supervisor = egress_supervisor.Supervisor(self.reach, place=self.place)
        self.serve_shares(apply_limits)
        if self.uplink:
            self.ended_fd, self.alive_fd = os.pipe()
        if self.user >= 0:
            call("unshare", CLONE_NEWPID)
            return
        enter_user_namespace(CLONE_NEWPID, is_root=False)

    def serve_shares(self, apply_limits: "Callable[[], None]") -> None:
        """Start the servers of the shares, as children of this process. Raises `OSError`."""
        for share in self.share:
            from formation.vmm.sandbox.virtiofsd import serve

            # Use a relative path, because socket paths are limited in length.
            run = os.path.basename(self.run)
            self.servers.append(
                serve(share, run=run, vm_user=self.user, place=self.place, read=self.read, apply_limits=apply_limits)
            )

    def _filter_traffic(self, group: str) -> None:
        if self.reach and self.has_bpf:
            egress.restrict(group, self.reach)
        if self.mbit:
            from formation.vmm.sandbox import bandwidth

            bandwidth.limit(group, self.mbit)

    def enter(self) -> None:
        """Confine this process and change to the VM's directory. Raises an `OSError` that names the failed step."""
        if self.uplink:
            # Import while the file is still visible, and only if it is needed.
            from formation.vmm.sandbox import slirp
        if self.place:
            cgroup.join(self.place)
        if self.tap:
            self.tap_fd = _open_tap(self.tap)
        if self.locks_memory:
            call("setrlimit", _RLIMIT_MEMLOCK, ctypes.byref((ctypes.c_uint64 * 2)(_UNLIMITED, _UNLIMITED)))
        if self.memory_node >= 0:
            _bind_memory(self.memory_node)
        call("unshare", CLONE_NEWNS | CLONE_NEWIPC | CLONE_NEWUTS | (0 if self.network else CLONE_NEWNET))
        call("mount", None, b"/", None, MS_REC | MS_PRIVATE, None)
        _build_root(self)
        call("sethostname", b"vm", 2)
        if self.user >= 0:
            _take_user(self)
        else:
            drop_bounding_set()
        call("prctl", PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
        if self.supervisor is not None:
            self.supervisor.submit()
        if not self.may_mount:
            # Landlock forbids all mounts.
            _hold_names(self.run)
        if self.uplink:
            run = os.path.basename(self.run)
            slirp.connect(self.uplink, run, forwards=self.forward, likeness=self.likeness, alive_fd=self.alive_fd)

    def end_rest(self, pidfd: int) -> None:
        """End whatever must not outlive the process, which has been killed."""

    def drop(self) -> None:
        """Undo `prepare` after the process has exited. systemd removes its own scopes."""
        if self.supervisor is not None:
            self.supervisor.end()
        for pid in self.servers:
            os.kill(pid, _SIGKILL)
            os.waitpid(pid, 0)
        if self.place and not self.is_scope:
            cgroup.remove_cgroup(self.place)


def _bind_memory(node: int) -> None:
    """Bind all memory to a NUMA node. The policy survives exec, and threads inherit it."""
    mask = (ctypes.c_uint64 * (node // 64 + 1))()
    mask[node // 64] = 1 << node % 64
    # The kernel reads one bit less than `maxnode`.
    syscall(host_architecture().calls["set_mempolicy"], _BIND, ctypes.byref(mask), 64 * len(mask) + 1, f"NUMA node {node}")


def _open_tap(tap: str) -> int:
    """Open a tap in another network namespace. Using the descriptor needs no privileges there."""
    namespace, _, name = tap.rpartition(":")
    if os.stat(namespace).st_mode & _FORMAT == _SOCKET:
        from formation.net.linux.netns_client import request_helper

        return int(request_helper(namespace, "tap", name, False))
    home_fd, there_fd = os.open("/proc/self/ns/net", os.O_RDONLY), os.open(namespace, os.O_RDONLY)
    call("setns", there_fd, CLONE_NEWNET)
    tap_fd = os.open(TUN, os.O_RDWR)
    attach_tap(tap_fd, name)
    call("setns", home_fd, CLONE_NEWNET)
    os.close(home_fd)
    os.close(there_fd)
    return tap_fd


def _build_root(sandbox: Sandbox) -> None:
    seen = [(path, clone(path, READ_ONLY | NO_SUID | NO_DEVICES)) for path in sandbox.read]
    seen.append((sandbox.folder, clone(sandbox.folder, NO_SUID | NO_DEVICES | NO_PROGRAMS)))
    if sandbox.user < 0:
        seen += [(path, clone(path, NO_SUID | NO_PROGRAMS)) for path in sandbox.device]
    # The uplink's helper finds the hypervisor in /proc.
    begin_root(sandbox.folder, seen, has_proc=bool(sandbox.uplink) or sandbox.may_mount)
    if sandbox.user >= 0:
        for path in sandbox.device:
            _make_device(path, sandbox.user)
    finish_root()
    os.chdir(sandbox.folder)
    os.umask(0o077)


def _make_device(path: str, user: int) -> None:
    """Create a copy of a device node that the VM's user owns, so that no group membership is needed."""
    real = os.stat(path)
    os.makedirs(os.path.dirname(path[1:]), mode=0o755, exist_ok=True)
    os.mknod(path[1:], 0o600 | (real.st_mode & _FORMAT), real.st_rdev)
    os.chown(path[1:], user, user)


def _take_user(sandbox: Sandbox) -> None:
    wanted = {_CAP_NET_BIND_SERVICE: sandbox.low_ports, _CAP_SYS_ADMIN: sandbox.may_mount}
    kept = frozenset(number for number in wanted if wanted[number])
    drop_bounding_set(kept=kept)
    # The uplink still needs a user namespace, which Ubuntu grants only with this capability. It is not ambient, so
    # exec drops it.
    until_exec = frozenset({_CAP_SYS_ADMIN} if sandbox.uplink else ())
    call("prctl", PR_SET_KEEPCAPS, 1 if kept or until_exec else 0, 0, 0, 0)
    os.setgroups([])
    os.setresgid(sandbox.user, sandbox.user, sandbox.user)
    os.setresuid(sandbox.user, sandbox.user, sandbox.user)
    if kept or until_exec:
        set_capabilities(kept, until_exec=until_exec)
    for number in kept:
        call("prctl", _PR_CAP_AMBIENT, _PR_CAP_AMBIENT_RAISE, number, 0, 0)


def _hold_names(run: str) -> None:
    """Allow creating and removing entries only in this directory, and block other processes' abstract unix sockets.

    The first rule matters when the VM runs as the node's own user. Does nothing on a kernel without Landlock.
    """
    version = landlock_version()
    if version < 1:
        return
    moves = _LANDLOCK_MOVES if version > 1 else 0
    restrict_files(_LANDLOCK_NAMES | moves, [(run, _LANDLOCK_NAMES & ~_LANDLOCK_LINKS)], scoped=LANDLOCK_ABSTRACT_SOCKETS)
