"""Starts the `virtiofsd` that shares a host directory or file with one guest.

`Sandbox.serve_shares` calls `serve` in a guard, and the same import rules apply. Each server has its own sandbox in the VM's
cgroup, with only that directory and no network, so the hypervisor never sees the directory. Its parent is pid 1 there: it stays
the node's user, so that the guard can kill it, and it exits with the server.

virtiofsd must be root to chroot and to change its ids. It is root of a user namespace, whose maps decide which files it can
reach and who owns new ones. Even if they map every id, a write from there clears a file's setuid and setgid bits.

Two programs have that name, with different options: the one in C that QEMU included up to 7.2, and its successor in Rust.
`preload` makes them behave alike.

Sources: QEMU 7.2, tools/virtiofsd; virtiofsd 1.13; user_namespaces(7), capabilities(7).
"""

import _signal as signal  # type: ignore[import-not-found] # no stubs, as it is CPython's own
import os
import resource
import select
import socket

from formation.core.linux import syscalls
from formation.core.linux.architecture import host_architecture
from formation.core.linux.syscalls import call
from formation.vmm.sandbox import cgroup, file_modes, mounts

TYPE_CHECKING = False
if TYPE_CHECKING:  # Importing `typing` is too slow.
    from collections.abc import Callable

_RUST_PROGRAM = "/usr/libexec/virtiofsd"
"""The location on Debian 13 and Ubuntu 24.04."""
_C_PROGRAM = "/usr/lib/qemu/virtiofsd"
"""The location on Debian 12. Later releases have a link to the Rust program here."""
PROGRAM = _C_PROGRAM if os.path.exists(_C_PROGRAM) and not os.path.exists(_RUST_PROGRAM) else _RUST_PROGRAM

# The server keeps a descriptor for each file in the guest's cache. This is the kernel's default maximum.
OPEN_FILE_COUNT = 1 << 20
# The Rust program keeps 610 descriptors for itself.
_RESERVED_COUNT = 640
# Beyond this many files, or half of its descriptors, a server slows down its lookups. This also limits its memory.
_PACED_FROM_COUNT_MAX = 32768
LIBRARY_FILE = "node/virtiofsd.so"
"""The library of `preload`, in the VM's directory. It is missing if the node cannot compile it."""
_PLACE = "/share"
# SHARED_FILE of `core.share`. Its directory is part of the read-only root, and has nothing else.
_FILE_PLACE = f"{_PLACE}/file"
_LIBRARIES = ("/usr/lib", "/etc/ld.so")
_SOCKET_FD = 3
_FAILED_STATUS = 127
NAMESPACES = syscalls.CLONE_NEWPID | syscalls.CLONE_NEWNS | syscalls.CLONE_NEWNET | syscalls.CLONE_NEWIPC
# MS_REMOUNT, MS_BIND, MS_RDONLY, MS_NOSUID, MS_NODEV and MS_NOEXEC.
_READ_ONLY_PROC = 0x102F
# CHOWN, DAC_OVERRIDE, FOWNER, FSETID, SETGID and SETUID; SETPCAP and SYS_CHROOT, which virtiofsd drops once it has started.
_CAPABILITIES = frozenset({0, 1, 3, 4, 6, 7, 8, 18})
_DROPPED = "modcaps=-MKNOD:-SETFCAP"
# A guest has the user's attributes and ACLs. The C program insists on a rule for capabilities, which the library denies.
_ATTRIBUTE_RULES = ":ok:all:user.:user.::ok:all:system.posix_acl_:system.posix_acl_::ok:client:security.capability:::bad:all:::"
# With the library, this matches each name that is not UTF-8.
_NAME_RULE = ":bad:all:!utf8:!utf8:"
_NO_SUBMOUNTS = "--no-announce-submounts"
_PR_SET_SECUREBITS, _SECBIT_NO_SETUID_FIXUP = 28, 4
# LANDLOCK_ACCESS_FS_REMOVE_DIR to _MAKE_SYM; of those, REMOVE_DIR, REMOVE_FILE, MAKE_DIR and MAKE_REG; REFER, since version 2.
_LANDLOCK_NAMES, _LANDLOCK_FILES, _LANDLOCK_MOVES = 0x1FF0, 1 << 4 | 1 << 5 | 1 << 7 | 1 << 8, 1 << 13


def share_socket(run: str, name: str) -> str:
    """Return the path of a share's socket in the `run` directory."""
    return f"{run}/share-{name}.sock"


def trial_path(vm_id: str) -> str:
    """Return the directory, in a host folder, that makes a VM's server keep removed files. It is in `hidden.REPLACED`."""
    return f".formation-replaced/removed-by-{vm_id}"


def cached_file_count() -> int:
    """Return how many unused files a guest may remember, so that its servers stay well below their limits."""
    return _paced_from_count() // 4


def _descriptor_count() -> int:
    return max(resource.getrlimit(resource.RLIMIT_NOFILE)[1] - _RESERVED_COUNT, _RESERVED_COUNT // 2)


def _paced_from_count() -> int:
    return min(_descriptor_count() // 2, _PACED_FROM_COUNT_MAX)


def server_arguments(program: str, directory: str, *, has_attributes: bool = False, usage: str = "") -> list[str]:
    """Return the command that serves a directory on the inherited socket. `usage` is the program's help text."""
    # Keep the inherited open file limit; virtiofsd would otherwise try to raise it, which is not permitted.
    common = [program, f"--fd={_SOCKET_FD}", "--rlimit-nofile=0"]
    # Without killpriv_v2, a guest that has attributes asks for a file's capabilities before each write.
    if program == _C_PROGRAM:
        attributes = f",xattr,posix_acl,killpriv_v2,xattrmap={_ATTRIBUTE_RULES}" if has_attributes else ""
        return [*common, "-o", f"source={directory},sandbox=chroot,cache=auto,log_level=err,{_DROPPED}{attributes}"]
    arguments = [f"--shared-dir={directory}", "--sandbox=chroot", "--cache=auto", "--log-level=error", f"--{_DROPPED}"]
    # File handles, the default since 1.14, need a capability with which a server could open files outside its directory.
    arguments.append("--inode-file-handles=never")
    # The versions that lack this option announce none.
    if _NO_SUBMOUNTS in usage:
        arguments.append(_NO_SUBMOUNTS)
    if has_attributes:
        arguments += ("--xattr", "--posix-acl", "--killpriv-v2", f"--xattrmap={_NAME_RULE}{_ATTRIBUTE_RULES}")
    return [*common, *arguments]


def _read_usage() -> str:
    if PROGRAM == _C_PROGRAM:
        return ""
    read_fd, write_fd = os.pipe()
    with open(read_fd, errors="replace") as output:
        with syscalls.OwnedFd(write_fd):
            pid = os.posix_spawn(PROGRAM, [PROGRAM, "--help"], {}, file_actions=[(os.POSIX_SPAWN_DUP2, write_fd, 1)])
        usage = output.read()
    os.waitpid(pid, 0)
    return usage


def _read_library() -> bytes:
    try:
        with open(LIBRARY_FILE, "rb") as file:
            return file.read()
    except FileNotFoundError:
        return b""


def _preload(library: bytes, served: str, *, trial: str) -> dict[str, str]:
    """Return the environment that preloads the library. It is in memory, because the node's disk may forbid programs."""
    fd = syscalls.memfd_create("preload")
    os.set_inheritable(fd, True)
    os.write(fd, library)
    return {
        "LD_PRELOAD": f"/proc/self/fd/{fd}",
        "FORMATION_DEVICE": str(os.stat(served).st_dev),
        "FORMATION_PACED_FROM": str(_paced_from_count()),
        "FORMATION_DESCRIPTORS": str(_descriptor_count()),
        "FORMATION_TRIAL": trial,
    }


def serve(argument: str, *, run: str, vm_user: int, place: str, read: list[str], apply_limits: "Callable[[], None]") -> int:
    """Start the server of a share, and return the pid that ends with it. Raises `OSError`, which does not name the path.

    Args:
      argument: `NAME:READ_ONLY:USER:GROUPS:UID_MAP:GID_MAP:PATH`. Only a host folder has a user. Commas separate a map's lines.
        Each writable part of a read-only folder adds two lines: its path in the folder, and its offered path.
      run: the directory for its socket.
      vm_user: who connects to the socket; -1 for the caller.
      place: the VM's cgroup; empty for none.
      read: what the hypervisor may read, including the server's libraries.
    """
    server, usage, library = Server(argument), _read_usage(), _read_library()
    server.trial = trial_path(os.path.basename(os.getcwd()))
    path = share_socket(run, server.name)
    if os.path.lexists(path):
        os.unlink(path)
    failure_fd, failed_fd = os.pipe()
    with socket.socket(socket.AF_UNIX) as listener, open(failure_fd, "rb") as failures:
        listener.bind(path)
        listener.listen(1)
        os.chown(path, vm_user, vm_user, follow_symlinks=False)
        pid = server.fork(NAMESPACES, has_own_users=not server.is_root)
        if pid == 0:
            try:
                apply_limits()
                if place:
                    cgroup.join(place)
                keep_only(listener.fileno(), failed_fd)
                server.enter_sandbox([PROGRAM, *(path for path in read if path.startswith(_LIBRARIES))])
                server.run(listener.fileno(), failed_fd, usage=usage, library=library)
            except OSError as exc:
                os.write(failed_fd, str(exc.strerror).encode())
            finally:
                os._exit(_FAILED_STATUS)
        os.close(failed_fd)
        if failure := failures.read():
            raise OSError(0, f"cannot share {server.name}: {failure.decode()}")
    return pid


class Server:
    """The sandbox of a process that works in one directory. See `serve` for the argument."""

    def __init__(self, argument: str) -> None:
        self.name, is_read_only, user, groups, self._uid_map, self._gid_map, paths = argument.split(":", 6)
        self._path, *parts = paths.split("\n")
        self._writable_parts = dict(zip(parts[::2], parts[1::2], strict=True))
        self._place = _PLACE
        self._is_read_only, self._is_folder = is_read_only == "1", bool(user)
        self._user, self._groups = int(user or 0), tuple(map(int, groups.split()))
        self.is_root = os.geteuid() == 0
        self.trial = ""

    def fork(self, namespaces: int, *, has_own_users: bool) -> int:
        """Like `os.fork`, with the child in new namespaces. Only a parent can map several ids."""
        held_fd, go_fd = os.pipe()
        flags = namespaces | signal.SIGCHLD | (syscalls.CLONE_NEWUSER if has_own_users else 0)
        pid = syscalls.syscall(host_architecture().calls["clone"], flags, None, None, None, None, "clone")
        if pid and has_own_users:
            self._write_map(pid, "uid", self._uid_map)
            self._write_map(pid, "gid", self._gid_map)
        if pid and not namespaces:
            # A server with the id of the host's root could otherwise change the kernel's settings.
            call("mount", None, b"/proc", None, _READ_ONLY_PROC, None)
        if pid:
            os.write(go_fd, b"+")
        os.close(go_fd)
        if pid == 0 and os.read(held_fd, 1) != b"+":
            os._exit(_FAILED_STATUS)
        os.close(held_fd)
        return pid

    def enter_sandbox(self, read: list[str], *, scratch: str = "", restrictions: int = 0) -> None:
        """Build a root with only the directory, which gets these mount attributes, these files, and `scratch` as /scratch."""
        # Like the guard, leave these signals to the hypervisor.
        signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT, signal.SIGTERM, signal.SIGHUP))
        hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (OPEN_FILE_COUNT, OPEN_FILE_COUNT))
        except ValueError:
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        call("mount", None, b"/", None, syscalls.MS_REC | syscalls.MS_PRIVATE, None)
        inert = mounts.NO_SUID | mounts.NO_DEVICES
        attributes = inert | restrictions | mounts.NO_PROGRAMS
        folder_fd = self._clone(self._path, attributes | (mounts.READ_ONLY if self._is_read_only else 0))
        parts = {place: self._clone(path, attributes) for place, path in self._writable_parts.items()}
        # A change of ids clears this.
        syscalls.die_with_parent()
        self._place = _FILE_PLACE if os.path.isfile(folder_fd) else _PLACE
        clones = [(path, mounts.clone(path, inert | mounts.READ_ONLY)) for path in read]
        clones.append((self._place, folder_fd))
        if scratch:
            clones.append(("/scratch", mounts.clone(scratch, inert | mounts.NO_PROGRAMS)))
        mounts.begin_root("/usr", clones, has_proc=True)
        mounts.finish_root()
        for place, fd in parts.items():
            mounts.cover(f"{_PLACE}/{place}", fd)
        if self.is_root:
            os.setgroups(self._groups)
        call("prctl", syscalls.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)

    def _clone(self, path: str, attributes: int) -> int:
        with syscalls.reaching_as(self._user if self.is_root else 0, self._groups):
            fd = syscalls.open_real_path(path)
        with syscalls.OwnedFd(fd):
            return mounts.clone(f"/proc/self/fd/{fd}", attributes)

    def run(self, socket_fd: int, failed_fd: int, *, usage: str, library: bytes) -> None:
        """Start virtiofsd, which has this help text, with the library of `preload`, and return when it has exited."""
        modes_fd = file_modes.restrict() if self._is_folder else -1
        pid = self.fork(0, has_own_users=self.is_root)
        if pid == 0:
            self._become_server(socket_fd, usage=usage, library=library)
        ended_fd, events = syscalls.pidfd_open(pid), select.poll()
        os.close(socket_fd)
        os.close(failed_fd)
        for fd in {ended_fd, modes_fd} - {-1}:
            events.register(fd, select.POLLIN)
        while ended_fd not in dict(events.poll()):
            file_modes.answer(modes_fd, _PLACE)

    def _become_server(self, socket_fd: int, *, usage: str, library: bytes) -> None:
        os.setresgid(0, 0, 0)
        os.setresuid(0, 0, 0)
        if self._is_folder and not os.access(_PLACE, os.R_OK | os.X_OK):
            raise OSError(0, "its server may not read it")
        if self._is_folder:
            # The guest checks permissions. It does not send a process's supplementary groups, so the host must not check again.
            call("prctl", _PR_SET_SECUREBITS, _SECBIT_NO_SETUID_FIXUP, 0, 0, 0)
        else:
            moves = _LANDLOCK_MOVES if syscalls.landlock_version() > 1 else 0
            syscalls.restrict_files(_LANDLOCK_NAMES | moves, [(_PLACE, _LANDLOCK_FILES | moves)], scoped=0)
        syscalls.drop_bounding_set(kept=_CAPABILITIES)
        os.dup2(socket_fd, _SOCKET_FD)
        os.set_inheritable(_SOCKET_FD, True)
        arguments = server_arguments(PROGRAM, _PLACE, has_attributes=self._is_folder and bool(library), usage=usage)
        os.execve(PROGRAM, arguments, _preload(library, self._place, trial=self.trial) if library else {})

    def _write_map(self, pid: int, kind: str, lines: str) -> None:
        if not lines:
            with open(f"/proc/self/{kind}_map") as file:
                lines = ",".join(f"{first} {first} {count}" for first, _, count in map(str.split, file))
        if not self.is_root and "," in lines:
            helper = f"new{kind}map"
            if os.waitpid(os.posix_spawnp(helper, [helper, str(pid), *lines.replace(",", " ").split()], os.environ), 0)[1]:
                raise OSError(0, f"cannot share {self.name}: {helper} failed; check /etc/sub{kind}")
            return
        if not self.is_root and kind == "gid":
            with open(f"/proc/{pid}/setgroups", "w") as file:
                file.write("deny")
        with open(f"/proc/{pid}/{kind}_map", "w") as file:
            file.write(lines.replace(",", "\n"))


def keep_only(*fds: int) -> None:
    """Close the guard's pipes, so that their readers do not wait for the server. Only stderr stays."""
    null = os.open(os.devnull, os.O_RDWR)
    os.dup2(null, 0)
    os.dup2(null, 1)
    for fd in set(map(int, os.listdir("/proc/self/fd"))) - {0, 1, 2, *fds}:
        os.closerange(fd, fd + 1)
