"""The guard's part of an app on the host: its helpers, its cgroups, and the root in which `agent machine` starts.

The import rules of `confine` apply. The helpers are qemu-storage-daemon and slirp4netns, each in the sandbox of a hypervisor.
They are the guard's children and not the app's, because the kernel needs them to unmount the disks after the app has ended.
"""

import _signal as signal  # type: ignore[import-not-found] # no stubs, as it is CPython's own
import os
import select
import time

from formation.core.linux import syscalls
from formation.core.linux.architecture import host_architecture
from formation.core.linux.syscalls import MS_BIND, MS_NODEV, MS_NOEXEC, MS_NOSUID, MS_READ_ONLY, MS_REMOUNT, call
from formation.vmm.sandbox import cgroup
from formation.vmm.sandbox.confine import Sandbox
from formation.vmm.sandbox.virtiofsd import keep_only

TYPE_CHECKING = False
if TYPE_CHECKING:  # Importing `typing` is too slow.
    from collections.abc import Callable

HELPERS_FILE = "node/helpers"
"""Has the pid of the storage daemon, and that of the process whose network namespace has slirp4netns's tap."""
_STORAGE_LIBRARY, _CRUN_LIBRARY = "node/storage.so", "node/crun.so"
LIBRARIES = {_STORAGE_LIBRARY: "storage_preload.c", _CRUN_LIBRARY: "keep_memlock.c"}
"""The source of each file that the driver must compile."""
# Writing out a killed app's data takes less, unless the host's disk is full or hangs. The node waits for 15 s.
UNMOUNT_S_MAX = 10.0

_NAMESPACES = syscalls.CLONE_NEWNS | syscalls.CLONE_NEWIPC | syscalls.CLONE_NEWUTS | syscalls.CLONE_NEWNET
_RUNTIME = "run/formation"
_DIRECTORIES = ("proc", "sys", "dev/pts", "dev/shm", "dev/serials", "etc", "mnt", "tmp", _RUNTIME, ".files/lower")
_DEVICES = {"null": (1, 3), "zero": (1, 5), "random": (1, 8), "urandom": (1, 9), "tty": (5, 0), "ptmx": (5, 2)}
_CHARACTER_DEVICE = 0o020666
# The root has the containers' configurations, with their secrets and copied files.
_ROOT_OPTIONS = b"mode=755,size=1g"
# Without `xino`, its files would seem to be on another file system than their directories.
_OVERLAY_OPTIONS = b"lowerdir=.files/lower,upperdir=.files/upper,workdir=.files/work,xino=on"
# The app ends with any of these small processes. Without memory, the kernel should kill one of its services, as with Docker.
_OOM_SCORE = "-900"
_PR_SET_IO_FLUSHER = 57
_POLL_S = 0.005
_FAILED_STATUS = 127


class HostSandbox(Sandbox):
    """The fields of `Sandbox` are for the helpers."""

    LISTS = (*Sandbox.LISTS, "storage", "holder", "app_limit")
    TEXTS = (*Sandbox.TEXTS, "runtime")

    def __init__(self) -> None:
        super().__init__()
        self.runtime = ""
        """The directory from `prepare_host_runtime`."""
        self.storage: list[str] = []
        """The command of the storage daemon."""
        self.holder: list[str] = []
        """A command that does nothing, and takes the place of a hypervisor for the `uplink`."""
        self.app_limit: list[str] = []
        self.shares_pids = False
        self.may_enable_dumps = True

    def arguments(self) -> list[str]:
        """See `Sandbox`. The guard recognises the first one."""
        lists = (f"{name}={value}" for name in ("storage", "holder", "app_limit") for value in getattr(self, name))
        return [f"runtime={self.runtime}", f"shares_pids={self.shares_pids:d}", *lists, *super().arguments()]

    def prepare(self, apply_limits: "Callable[[], None]" = lambda: None) -> None:
        """See `Sandbox`."""
        helpers = f"{self.place}/{cgroup.HELPERS}"
        cgroup.create_cgroup(self.place, [], is_scope=self.is_scope)
        cgroup.add_child(self.place, cgroup.APP, self.app_limit)
        cgroup.add_child(self.place, cgroup.HELPERS, [])
        cgroup.add_child(helpers, cgroup.MEMBER, self.limit)
        self._filter_traffic(f"{helpers}/{cgroup.MEMBER}")
        starting = [self._start_helper(self._become_storage, apply_limits)]
        if self.uplink:
            self.ended_fd, self.alive_fd = os.pipe()
            starting.append(self._start_helper(self._become_holder, apply_limits))
        for report_fd in starting:
            with open(report_fd, "rb") as report:
                if (text := report.read()) != b"+":
                    raise OSError(0, text.removeprefix(b"+").decode() or "a helper did not start")
        with open(HELPERS_FILE, "w") as file:
            file.write(" ".join(map(str, self.servers)))
        if not self.shares_pids:
            call("unshare", syscalls.CLONE_NEWPID)

    def _start_helper(self, become: "Callable[[int], None]", apply_limits: "Callable[[], None]") -> int:
        """Return the pipe in which the helper writes `+`, and then any error."""
        report_fd, child_fd = os.pipe()
        flags = syscalls.CLONE_NEWPID | signal.SIGCHLD
        pid = syscalls.syscall(host_architecture().calls["clone"], flags, None, None, None, None, "clone")
        if pid == 0:
            try:
                keep_only(child_fd, self.alive_fd)
                # Like the guard, leave these signals to the app.
                signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT, signal.SIGTERM, signal.SIGHUP))
                apply_limits()
                _raise_priority()
                self.place = f"{self.place}/{cgroup.HELPERS}"
                become(child_fd)
            except OSError as exc:
                os.write(child_fd, f"{exc.strerror} {exc.filename or ''}".strip().encode())
            finally:
                os._exit(_FAILED_STATUS)
        os.close(child_fd)
        self.servers.append(pid)
        return report_fd

    def _become_storage(self, report_fd: int) -> None:
        library_fd = syscalls.memfd_create("preload")
        os.set_inheritable(library_fd, True)
        os.write(library_fd, _read(_STORAGE_LIBRARY))
        # Its allocations must not wait for the writes that it serves. A container may lack the capability for this.
        syscalls.libc.prctl(_PR_SET_IO_FLUSHER, 1, 0, 0, 0)
        self.uplink, self.network, self.low_ports, self.may_mount = "", False, False, True
        super().enter()
        syscalls.forbid_io_uring()
        _execute(self.storage, {"LD_PRELOAD": f"/proc/self/fd/{library_fd}"}, report_fd)

    def _become_holder(self, report_fd: int) -> None:
        super().enter()
        _execute(self.holder, {}, report_fd)

    def enter(self) -> None:
        """Give this process the app's namespaces and root. Its working directory stays, by which the node knows it."""
        cgroup.join(self.place)
        _raise_priority()
        library = _read(_CRUN_LIBRARY)
        with syscalls.OwnedFd(os.open(".", os.O_PATH)) as folder_fd:
            call("unshare", _NAMESPACES)
            call("mount", None, b"/", None, syscalls.MS_REC | syscalls.MS_PRIVATE, None)
            _mount("tmpfs", self.run, "tmpfs", MS_NOSUID, _ROOT_OPTIONS)
            os.chdir(self.run)
            os.umask(0)
            for name in (*_DIRECTORIES, ".files/upper", ".files/work"):
                os.makedirs(name, mode=0o755)
            _mount_runtime(self.runtime, f"{self.place}/{cgroup.APP}")
            with open(f"{_RUNTIME}/crun/preload.so", "wb") as file:
                file.write(library)
            _mount_system()
            syscalls.enter_root()
            os.fchdir(folder_fd)

    def end_rest(self, pidfd: int) -> None:
        """Kill the app, and wait until the kernel has unmounted its disks."""
        app, deadline_s = f"{self.place}/{cgroup.APP}", time.monotonic() + UNMOUNT_S_MAX
        cgroup.kill(app)
        while cgroup.is_populated(app) or not select.select([pidfd], [], [], 0)[0]:
            if time.monotonic() > deadline_s:
                # The writes that wait then fail, as in a power cut.
                cgroup.kill(f"{self.place}/{cgroup.HELPERS}")
            time.sleep(_POLL_S)


def _read(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read()


def _execute(command: list[str], environment: dict[str, str], report_fd: int) -> None:
    syscalls.die_with_parent()
    # This fails if the guard has died before that.
    os.write(report_fd, b"+")
    os.execve(command[0], command, environment)


def _raise_priority() -> None:
    """As in Docker, a program starts with the default niceness, which it could not regain. Its cgroup limits its share."""
    os.setpriority(os.PRIO_PROCESS, 0, 0)
    for score in (_OOM_SCORE, "0"):
        try:
            with open("/proc/self/oom_score_adj", "w") as file:
                file.write(score)
            return
        except PermissionError:
            pass  # A node in a container cannot go below its own score.


def _mount(source: str, path: str, kind: str, flags: int, options: bytes = b"") -> None:
    call("mount", os.fsencode(source), os.fsencode(path), kind.encode(), flags, options or None)


def _mount_runtime(runtime: str, app_cgroup: str) -> None:
    """All apps share the pages of the runtime's files."""
    home = f"{_RUNTIME}/formation"
    _mount(runtime, ".files/lower", "", MS_BIND)
    _mount("overlay", _RUNTIME, "overlay", MS_NOSUID, _OVERLAY_OPTIONS)
    call("umount2", b".files/lower", syscalls.MNT_DETACH)
    for name in ("log", "never", "words"):
        os.mkfifo(f"{home}/{name}", 0o600)
    os.mkdir(f"{_RUNTIME}/dev", 0o755)
    os.mkdir(f"{home}/cgroup", 0o700)
    _mount(app_cgroup, f"{home}/cgroup", "", MS_BIND)
    os.symlink(f"/{home}/log", "dev/console")


def _mount_system() -> None:
    """The runtime changes no setting in /sys, except those of its own file systems."""
    inert = MS_NOSUID | MS_NODEV | MS_NOEXEC
    for name, (major, minor) in _DEVICES.items():
        os.mknod(f"dev/{name}", _CHARACTER_DEVICE, os.makedev(major, minor))
    _mount("devpts", "dev/pts", "devpts", MS_NOSUID | MS_NOEXEC, b"gid=5,mode=620")
    _mount("sysfs", "sys", "sysfs", inert)
    _mount("sys/fs/ext4", "sys/fs/ext4", "", MS_BIND)
    _mount("", "sys", "", MS_REMOUNT | MS_BIND | MS_READ_ONLY | inert)
