"""The last steps of a hypervisor process before it begins: it goes into a room of its own and locks the door.

Rules: (1) only the standard library's cheapest modules: each start of a VM waits for this file; (2) who is told `Room` has
checked it; (3) a step that fails ends the start: nothing runs half confined.

Theory of operation. The `guard` calls `part` before it forks, so that its child is the first process of a namespace of process
ids: it sees and can signal nobody. The child calls `enter`: from clones of the few mounts that it may see it builds a new
root on a small tmpfs, drops the old root, takes its own user id, gives up every capability, for good, and asks to be killed
with its guard. Started by an ordinary user, the same happens in a user namespace, where that user is all there is.
Sources: mount_setattr(2), pivot_root(2), user_namespaces(7), capabilities(7), landlock(7); bubblewrap and firecracker's
jailer take the same steps.
"""

import ctypes
import os

from formation.core.interfaces import TUN, attach_tap
from formation.core.kernel import (
    CLONE_NEWIPC,
    CLONE_NEWNET,
    CLONE_NEWNS,
    CLONE_NEWPID,
    CLONE_NEWUTS,
    LANDLOCK_ABSTRACT_SOCKETS,
    MS_NODEV,
    MS_NOEXEC,
    MS_NOSUID,
    MS_PRIVATE,
    MS_REC,
    PR_SET_KEEPCAPS,
    PR_SET_NO_NEW_PRIVS,
    call,
    drop_bounding_set,
    enter_root,
    enter_user_namespace,
    landlock_version,
    restrict_files,
    set_capabilities,
    syscall,
)
from formation.vmm import cgroup, egress

TYPE_CHECKING = False
if TYPE_CHECKING:  # Not `typing`'s, by rule 1.
    from formation.vmm.egress_supervisor import Supervisor

# The same number on every architecture that we run on; glibc has names for them only since 2.36.
_SYS_OPEN_TREE, _SYS_MOVE_MOUNT, _SYS_OPENAT2, _SYS_MOUNT_SETATTR = 428, 429, 437, 442
# LANDLOCK_ACCESS_FS_REMOVE_DIR to _MAKE_SYM, all that change names.
_LANDLOCK_NAMES, _LANDLOCK_LINKS = 0x1FF0, 1 << 12
# REMOVE_DIR, REMOVE_FILE, MAKE_DIR and MAKE_REG: what a guest may do in a folder that it shares with its host.
_LANDLOCK_FILES = 1 << 4 | 1 << 5 | 1 << 7 | 1 << 8
_LANDLOCK_MOVES = 1 << 13
"""From one folder to another: nobody may that is not allowed to, and nobody can be before version 2."""
_AT_FDCWD, _AT_EMPTY_PATH, _AT_RECURSIVE = -100, 0x1000, 0x8000
_OPEN_TREE_CLONE = 1
_RESOLVE_NO_SYMLINKS = 4
_MOVE_MOUNT_F_EMPTY_PATH = 4
_READ_ONLY, _NO_SUID, _NO_DEVICES, _NO_PROGRAMS = 1, 2, 4, 8
_PR_CAP_AMBIENT, _PR_CAP_AMBIENT_RAISE = 47, 2
_CAP_NET_BIND_SERVICE = 10
_RLIMIT_MEMLOCK, _UNLIMITED = 8, 2**64 - 1
# S_IFMT, S_IFDIR and S_IFSOCK; `stat` would be one more module.
_FORMAT, _FOLDER, _SOCKET = 0o170000, 0o040000, 0o140000
# set_mempolicy(2) and MPOL_BIND.
_SYS_SET_MEMPOLICY, _BIND = {"x86_64": 238, "aarch64": 237}, 2
# Names of directories and mount points, nothing else.
_ROOT_OPTIONS = b"mode=755,size=64k,nr_inodes=256"


class Room:
    """What one process may see and do: `part` in its parent, then `enter` in itself, then `drop` in its parent.

    It travels as the guard's arguments, `NAME=VALUE …`.
    """

    def __init__(self) -> None:
        self.user = -1
        """User and group id; -1: as who starts it, in a user namespace."""
        self.folder = ""
        """Its VM's, seen at the same path; what it may write there, the files' owners say."""
        self.run = ""
        """The one folder in which it may make and remove names."""
        self.read: list[str] = []
        """Files and folders that it sees, at the same paths."""
        self.device: list[str] = []
        self.share: list[str] = []
        """Folders that are served to its guest, `NAME:READ_ONLY:PATH`; see `share_server`."""
        self.locks_memory = False
        """Whether it may keep all its memory in place, as devices need that write to it themselves."""
        self.memory_node = -1
        """NUMA node of which all its memory is; -1: any."""
        self.low_ports = False
        """Whether it may listen on ports below 1024."""
        self.network = True
        """Whether it sees the machine's network; else it has none."""
        self.reach: list[str] = []
        """Rules of where it may connect and send to; see `egress`. Empty: anywhere."""
        self.has_bpf = False
        """Whether the kernel holds it to them; else a `supervisor` does, after `part`."""
        self.supervisor: Supervisor | None = None
        self.mbit = 0
        """What it may send and receive, in Mbit/s; 0: what it can."""
        self.tap = ""
        """An interface of another network that it is given open, `NAMESPACE:NAME`; empty: none."""
        self.uplink = ""
        """Path of the program by which it has a network of its own, with a tap to the world; see `uplink`. Empty: none."""
        self.forward: list[str] = []
        """The ports that this program publishes."""
        self.likeness = ""
        """An interface of its own network with nothing behind it, `NAME:MTU`, for who asks there how large packets of
        that name's in another network may be; empty: none."""
        self.tap_fd = -1
        """`tap`, once it has gone in."""
        self.alive_fd = self.ended_fd = -1
        """With an `uplink`, after `part`: a pipe that its helper keeps open, and the end at which that is seen."""
        self.place = ""
        """Of its control group; empty: it has none."""
        self.is_scope = False
        """Whether systemd made that place."""
        self.limit: list[str] = []
        """Its control files, `NAME=VALUE`."""

    def words(self) -> list[str]:
        """For the guard."""
        words = [
            f"user={self.user}",
            f"folder={self.folder}",
            f"run={self.run}",
            f"locks_memory={self.locks_memory:d}",
            f"memory_node={self.memory_node}",
            f"low_ports={self.low_ports:d}",
            f"network={self.network:d}",
            f"has_bpf={self.has_bpf:d}",
            f"mbit={self.mbit}",
            f"tap={self.tap}",
            f"uplink={self.uplink}",
            f"likeness={self.likeness}",
            f"place={self.place}",
            f"is_scope={self.is_scope:d}",
        ]
        words += [f"read={path}" for path in self.read]
        words += [f"device={path}" for path in self.device]
        words += [f"share={share}" for share in self.share]
        words += [f"forward={forward}" for forward in self.forward]
        words += [f"reach={rule}" for rule in self.reach]
        words += [f"limit={limit}" for limit in self.limit]
        return words

    @classmethod
    def parse(cls, words: list[str]) -> "Room":
        """What `words` said."""
        room = cls()
        for word in words:
            name, _, value = word.partition("=")
            if name in ("read", "device", "share", "forward", "reach", "limit"):
                getattr(room, name).append(value)
            else:
                setattr(room, name, value if name in ("folder", "run", "tap", "uplink", "likeness", "place") else int(value))
        return room

    def part(self) -> None:
        """Let the next child be the first process of its own namespace of process ids, with a control group to go to.

        Raises:
          OSError: the machine does not allow it.
        """
        if self.place:
            cgroup.make_place(self.place, self.limit, is_scope=self.is_scope)
            if self.reach and self.has_bpf:
                egress.restrict(f"{self.place}/{cgroup.MEMBER}", self.reach)
            if self.mbit:
                from formation.vmm import line

                line.limit(f"{self.place}/{cgroup.MEMBER}", self.mbit)
        if self.reach and not self.has_bpf:
            from formation.vmm import egress_supervisor

            self.supervisor = egress_supervisor.Supervisor(self.reach, place=self.place)
        if self.uplink:
            self.ended_fd, self.alive_fd = os.pipe()
        if self.user >= 0:
            call("unshare", CLONE_NEWPID)
            return
        enter_user_namespace(CLONE_NEWPID, is_root=False)

    def enter(self) -> None:
        """Go in. Working directory is the VM's folder then.

        Raises:
          OSError: which step failed, and with what.
        """
        if self.share:
            # While its file can be seen; most VMs need it not.
            from formation.vmm import share_server
        if self.uplink:
            from formation.vmm import uplink
        shares = [_Share(text) for text in self.share]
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
        _build_root(self, shares)
        call("sethostname", b"vm", 2)
        if self.user >= 0:
            _take_user(self)
        else:
            drop_bounding_set()
        call("prctl", PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
        if self.supervisor is not None:
            self.supervisor.submit()
        _hold_names(self.run, [share.place for share in shares if not share.is_read_only])
        for share in shares:
            # By a path from the VM's folder, where we are: that of a socket is short.
            share_server.serve(share.name, os.path.basename(self.run))
        if self.uplink:
            run = os.path.basename(self.run)
            uplink.connect(self.uplink, run, forwards=self.forward, likeness=self.likeness, alive_fd=self.alive_fd)

    def drop(self) -> None:
        """Remove what `part` made, when the process has ended; systemd removes its own."""
        if self.supervisor is not None:
            self.supervisor.end()
        if self.place and not self.is_scope:
            cgroup.drop_place(self.place)


class _Share:
    """A folder that is served to the guest."""

    def __init__(self, text: str) -> None:
        self.name, is_read_only, self.path = text.split(":", 2)
        self.is_read_only = is_read_only == "1"
        self.place = f"/shares/{self.name}"
        """Where it is in the room."""

    def clone(self) -> int:
        """As `_clone`, but by no link: others of this machine may have changed what is above it."""
        how = (ctypes.c_uint64 * 3)(os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC, 0, _RESOLVE_NO_SYMLINKS)
        fd = syscall(_SYS_OPENAT2, _AT_FDCWD, os.fsencode(self.path), ctypes.byref(how), ctypes.sizeof(how), self.path)
        attributes = _NO_SUID | _NO_DEVICES | _NO_PROGRAMS | (_READ_ONLY if self.is_read_only else 0)
        return _clone(f"/proc/self/fd/{fd}", attributes)


def _bind_memory(node: int) -> None:
    """It holds for what this process becomes, and for its threads."""
    words = (ctypes.c_uint64 * (node // 64 + 1))()
    words[node // 64] = 1 << node % 64
    # The kernel takes one bit less than it is told.
    syscall(_SYS_SET_MEMPOLICY[os.uname().machine], _BIND, ctypes.byref(words), 64 * len(words) + 1, f"NUMA node {node}")


def _open_tap(tap: str) -> int:
    """A descriptor of an interface in another network namespace; what is done with it needs no right there."""
    namespace, _, name = tap.rpartition(":")
    if os.stat(namespace).st_mode & _FORMAT == _SOCKET:
        from formation.net.keeper_line import ask

        return int(ask(namespace, "tap", name, False))
    home_fd, there_fd = os.open("/proc/self/ns/net", os.O_RDONLY), os.open(namespace, os.O_RDONLY)
    call("setns", there_fd, CLONE_NEWNET)
    tap_fd = os.open(TUN, os.O_RDWR)
    attach_tap(tap_fd, name)
    call("setns", home_fd, CLONE_NEWNET)
    os.close(home_fd)
    os.close(there_fd)
    return tap_fd


def _build_root(room: Room, shares: list[_Share]) -> None:
    seen = [(path, _clone(path, _READ_ONLY | _NO_SUID | _NO_DEVICES)) for path in room.read]
    seen.append((room.folder, _clone(room.folder, _NO_SUID | _NO_DEVICES | _NO_PROGRAMS)))
    if room.user < 0:
        seen += [(path, _clone(path, _NO_SUID | _NO_PROGRAMS)) for path in room.device]
    seen += [(share.place, share.clone()) for share in shares]
    os.umask(0o022)
    # The tree as it is stays whole until the clones are in the new one; its place is free to take, we are alone here.
    call("mount", b"tmpfs", os.fsencode(room.folder), b"tmpfs", MS_NOSUID | MS_NOEXEC, _ROOT_OPTIONS)
    os.chdir(room.folder)
    for link in ("lib", "lib64"):
        # Where they are links into /usr, programs name their loader by them.
        if os.path.islink(f"/{link}"):
            os.symlink(os.readlink(f"/{link}"), link)
    if shares or room.uplink:
        # Of its own namespace: helpers know their files, and the hypervisor, by it.
        os.mkdir("proc")
        call("mount", b"proc", b"proc", b"proc", MS_NOSUID | MS_NODEV | MS_NOEXEC, None)
    for path, fd in sorted(seen):
        _make_place(path[1:], is_folder=os.fstat(fd).st_mode & _FORMAT == _FOLDER)
        syscall(_SYS_MOVE_MOUNT, fd, b"", _AT_FDCWD, os.fsencode(path[1:]), _MOVE_MOUNT_F_EMPTY_PATH, path)
        os.close(fd)
    if room.user >= 0:
        for path in room.device:
            _make_device(path, room.user)
    enter_root()
    _restrict(_AT_FDCWD, b"/", 0, _READ_ONLY, "/")
    os.chdir(room.folder)
    os.umask(0o077)


def _clone(path: str, attributes: int) -> int:
    """A descriptor of a mount of its own that shows that file or folder."""
    flags = _OPEN_TREE_CLONE | os.O_CLOEXEC | _AT_RECURSIVE
    fd = syscall(_SYS_OPEN_TREE, _AT_FDCWD, os.fsencode(path), flags, 0, 0, path)
    _restrict(fd, b"", _AT_EMPTY_PATH | _AT_RECURSIVE, attributes, path)
    return fd


def _restrict(fd: int, name: bytes, flags: int, attributes: int, path: str) -> None:
    # struct mount_attr: attr_set, attr_clr, propagation, userns_fd.
    wanted = (ctypes.c_uint64 * 4)(attributes, 0, 0, 0)
    syscall(_SYS_MOUNT_SETATTR, fd, name, flags, ctypes.byref(wanted), ctypes.sizeof(wanted), path)


def _make_place(name: str, *, is_folder: bool) -> None:
    os.makedirs(name if is_folder else os.path.dirname(name), mode=0o755, exist_ok=True)
    if not is_folder:
        os.close(os.open(name, os.O_CREAT | os.O_RDONLY, 0o644))


def _make_device(path: str, user: int) -> None:
    """One like the machine's, but this process's own: no group need be shared to open it."""
    real = os.stat(path)
    os.makedirs(os.path.dirname(path[1:]), mode=0o755, exist_ok=True)
    os.mknod(path[1:], 0o600 | (real.st_mode & _FORMAT), real.st_rdev)
    os.chown(path[1:], user, user)


def _take_user(room: Room) -> None:
    kept = frozenset({_CAP_NET_BIND_SERVICE} if room.low_ports else ())
    drop_bounding_set(kept=kept)
    call("prctl", PR_SET_KEEPCAPS, 1 if kept else 0, 0, 0, 0)
    os.setgroups([])
    os.setresgid(room.user, room.user, room.user)
    os.setresuid(room.user, room.user, room.user)
    if kept:
        set_capabilities(kept)
        call("prctl", _PR_CAP_AMBIENT, _PR_CAP_AMBIENT_RAISE, _CAP_NET_BIND_SERVICE, 0, 0)


def _hold_names(run: str, shares: list[str]) -> None:
    """Let it make and remove names in these folders only, in shares only files' and folders', and connect to no abstract
    unix socket of others.

    The first matters where the VM's folder is the node's user's own. Without effect where the kernel has no Landlock.
    """
    version = landlock_version()
    if version < 1:
        return
    moves = _LANDLOCK_MOVES if version > 1 else 0
    allowed = [(run, _LANDLOCK_NAMES & ~_LANDLOCK_LINKS), *((share, _LANDLOCK_FILES | moves) for share in shares)]
    restrict_files(_LANDLOCK_NAMES | moves, allowed, scoped=LANDLOCK_ABSTRACT_SOCKETS)
