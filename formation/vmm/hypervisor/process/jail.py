"""The node's side of sandboxing: chooses a hypervisor's user id and what the process may access.

A guest that escapes controls its hypervisor process; these rules limit the damage:
1. Each VM has its own user id, from `USER_FIRST` up. It is recorded as the group of the VM's directory, so it stays reserved
while the files exist.
2. The node owns that directory. The process cannot change its entries, so the node can use the files without checks.
3. `give` grants the process access to single files. It creates its sockets below `run`, where nothing is trusted.
4. A node without root has no user ids to assign. A user namespace hides the rest of the host, but the VM's files belong to the
node's user.

`find_jail` tests once which confinement the host supports. `make_sandbox` lists what a process may see, and `Sandbox.enter`
applies it.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from hashlib import blake2b
from pathlib import Path
from types import MappingProxyType

import structlog

from formation.core.errors import HostError
from formation.core.files.os_errors import host_errors
from formation.core.linux.architecture import NATIVE
from formation.core.linux.private_ranges import own_addresses
from formation.core.linux.user_namespaces import GENERAL_FIX, find_restriction
from formation.net.config.egress import EgressTarget, reach_rules
from formation.net.host.resolver import machine_resolvers
from formation.vmm.guard import BASE_FOLDER, LEASE_FILE
from formation.vmm.hypervisor.hardware import Share
from formation.vmm.hypervisor.process.handle import guard_arguments
from formation.vmm.hypervisor.process.layout import LAYERS_FOLDER, RUN_FOLDER
from formation.vmm.sandbox.confine import Sandbox
from formation.vmm.sandbox.limits import cgroup_of, find_groups

log = structlog.get_logger(__name__)

NODE_FOLDER = os.path.dirname(LEASE_FILE)
"""The subdirectory of a VM that its process cannot write to, even when it runs as the node's user."""

USER_FIRST = 0x7000_0000
USER_COUNT = 0x0FFF_0000
"""Ids 1879048192 to 2147418111, in the one large range that Debian and systemd leave unused. Image builds use the rest."""

# Runtime files of the hypervisor. None of them is secret or changes while in use.
_LIBRARIES = (f"/usr/lib/{NATIVE.loader}", "/usr/lib64", "/usr/share/qemu", "/usr/share/seabios", "/etc/ld.so.cache")
# libslirp forwards the guest's DNS queries by this file, as it was when the VM started.
_RESOLVER = "/etc/resolv.conf"
# QEMU reads this to decide whether to reserve hot-pluggable memory.
_OVERCOMMIT = "/proc/sys/vm/overcommit_memory"
_SYSTEM_PREFIXES = (Path("/"), Path("/usr"))
_PREFIX_FOLDERS = ("lib", "lib64", "share/qemu")
_DEVICES = ("/dev/null", "/dev/urandom")
_PCI_FOLDER = "/sys/bus/pci/devices"
_LOW_PORT_COUNT = 1024
# The test runs `true`; the rest is margin for a busy host.
_TRY_DEADLINE_S = 30.0
# These exceptions come from the Python installation, not from the kernel.
_BROKEN_PYTHON = re.compile(r"(Attribute|Import|ModuleNotFound)Error: ")
UNCONFINED_TEXT = "VMs are not sandboxed, so a guest that escapes its hypervisor gets the node's privileges"


class Kind(StrEnum):
    """How the host isolates hypervisor processes. The value is shown to users."""

    OWN_USER = "own user"
    USER_NAMESPACE = "user namespace"
    NONE = "none"


@dataclass(frozen=True, slots=True, kw_only=True)
class Jail:
    """The confinement that this host supports."""

    kind: Kind
    has_groups: bool = False
    """Whether VMs get cgroups."""
    blocks_private_ranges: bool = False
    """Whether guests are blocked from the host's own addresses and private networks."""
    has_bpf: bool = False
    """Whether BPF enforces that. Bandwidth limits need BPF too."""
    why: str = ""
    """Why stronger confinement is unavailable; empty if this is the strongest."""
    fix: str = ""
    """How to get a sandbox; set only if there is none."""
    is_broken: bool = False
    """Whether the sandbox's own code failed. No VM starts then, because the host may well support a sandbox."""


@functools.cache
def find_jail() -> Jail:
    """Test once which confinement works, and log what is missing. Blocks for 50 ms."""
    why = ""
    for jail in _candidates():
        failure = _try_jail(jail)
        if not failure:
            break
        if _BROKEN_PYTHON.match(failure):
            why, fix = f"{sys.executable} cannot run the sandbox: {failure}", "reinstall Formation with another Python"
            log.error("vm.sandbox_broken", why=why, hint=fix)
            return Jail(kind=Kind.NONE, why=why, fix=fix, is_broken=True)
        why = why or failure
    else:
        why, fix = find_restriction() or (failure, GENERAL_FIX)
        log.warning("vm.less_confined", user=Kind.NONE, effect=UNCONFINED_TEXT, why=why, hint=fix)
        return Jail(kind=Kind.NONE, why=why, fix=fix)
    if why:
        log.warning(
            "vm.less_confined", user=jail.kind, limits=jail.has_groups, reaches_lan=not jail.blocks_private_ranges, why=why
        )
    return replace(jail, why=why)


def sandbox_warning() -> dict[str, str] | None:
    """Return a warning's `text` and `hint` if `find_jail` has run and found no sandbox. Never blocks."""
    if not find_jail.cache_info().currsize or (jail := find_jail()).kind is not Kind.NONE:
        return None
    return {"text": f"{'VMs cannot start' if jail.is_broken else UNCONFINED_TEXT}: {jail.why}", "hint": jail.fix}


def why_no_egress_filter() -> str:
    """Return the reason if `find_jail` has run and found no way to filter the guests' connections. Never blocks."""
    return find_jail().why if find_jail.cache_info().currsize and not find_jail().blocks_private_ranges else ""


def _candidates() -> Iterator[Jail]:
    """Yield the possible confinements, strongest first."""
    kind = Kind.OWN_USER if os.geteuid() == 0 else Kind.USER_NAMESPACE
    if find_groups().base is not None:
        if kind is Kind.OWN_USER:
            yield Jail(kind=kind, has_groups=True, blocks_private_ranges=True, has_bpf=True)
        yield Jail(kind=kind, has_groups=True, blocks_private_ranges=True)
        yield Jail(kind=kind, has_groups=True)
    yield Jail(kind=kind, blocks_private_ranges=True)
    yield Jail(kind=kind)


def _try_jail(jail: Jail) -> str:
    """Run `true` in this confinement, and return the error; empty on success."""
    program = Path(shutil.which("true") or "/bin/true")
    with tempfile.TemporaryDirectory(prefix="formation-jail-") as name:
        folder = Path(name).resolve()
        try:
            own_folder(folder)
            (folder / LEASE_FILE).write_text(str(time.clock_gettime_ns(time.CLOCK_BOOTTIME) + int(_TRY_DEADLINE_S * 1e9)))
            arguments = guard_arguments((str(program),), pid_fd=1, sandbox=_sandbox(jail, folder, program), has_guest=False)
            tried = subprocess.run(arguments, cwd=folder, input=b"+", capture_output=True, check=False)
        except HostError as exc:
            return exc.message
        except OSError as exc:
            return str(exc)
    if tried.returncode == 0:
        return ""
    output = (tried.stdout + tried.stderr).decode(errors="replace").split("\n")
    # A traceback's frames are indented, and the exception follows them.
    reasons = (line for line in output if line and not line.isdigit() and not line.startswith(("Traceback ", " ")))
    return next(reasons, f"the sandbox test exited with status {tried.returncode}")


def make_sandbox(
    folder: Path,
    program: Path,
    *,
    readable: Iterable[Path] = (),
    devices: Iterable[str] = (),
    pci: Iterable[str] = (),
    shares: Iterable[Share] = (),
    has_network: bool = True,
    ports: Iterable[int] = (),
    tap: str = "",
    mbit: int = 0,
    reach: Iterable[EgressTarget] = (),
    limits: Mapping[str, str] = MappingProxyType({}),
) -> Sandbox | None:
    """Build the sandbox of a VM's process; None if the host supports no confinement.

    Args:
      folder: the VM's directory, prepared by `own_folder`.
      program: absolute path of the hypervisor.
      readable: files outside the directory that it opens, such as the kernel.
      devices: additional device nodes, such as `/dev/kvm`.
      pci: addresses of the devices to pass through.
      shares: directories to share with the guest; those without owners need `Kind.OWN_USER`.
      ports: the published host ports; those below 1024 need a capability.
      tap: an interface in another network namespace, as `NAMESPACE:NAME`.
      mbit: bandwidth limit in Mbit/s, 0 for none; needs `has_bpf`.
      reach: host and private addresses to allow despite `blocks_private_ranges`.
      limits: cgroup limits from `limits_of`.

    Raises:
      HostError: a device cannot be passed through, or the sandbox is broken.
    """
    jail = find_jail()
    if jail.is_broken:
        raise HostError(jail.why, hint=jail.fix)
    if jail.kind is Kind.NONE:
        return None
    sandbox = _sandbox(jail, folder, program, reach)
    sandbox.read += map(str, readable)
    sandbox.device += devices
    _add_pci(sandbox, pci)
    sandbox.share = [_share_argument(share, vm_user=sandbox.user) for share in shares]
    sandbox.network = has_network
    sandbox.low_ports = any(port < _LOW_PORT_COUNT for port in ports)
    sandbox.tap = tap
    sandbox.mbit = mbit
    sandbox.limit = [f"{name}={value}" for name, value in limits.items()]
    return sandbox


def _share_argument(share: Share, *, vm_user: int) -> str:
    """Encode a share. One without owners is served as the VM's user, who needs no access to its parents."""
    owners, own = share.owners, ((0, vm_user, 1),)
    rights = (str(owners.user), " ".join(map(str, owners.groups))) if owners else ("", "")
    maps = (owners.uid_map, owners.gid_map) if owners else (own, own)
    texts = (",".join(" ".join(map(str, line)) for line in lines) for lines in maps)
    paths = (share.path, *(path for part in share.writable_parts for path in part))
    return ":".join((share.name, f"{share.is_read_only:d}", *rights, *texts, "\n".join(map(str, paths))))


def show_prefix(sandbox: Sandbox | None, program: Path) -> Sandbox | None:
    """Add the libraries and firmware of a QEMU below another prefix, such as /usr/local."""
    prefix = program.resolve().parent.parent
    if sandbox is not None and prefix not in _SYSTEM_PREFIXES:
        sandbox.read += [str(prefix / name) for name in _PREFIX_FOLDERS if (prefix / name).is_dir()]
    return sandbox


def _add_pci(sandbox: Sandbox, addresses: Iterable[str]) -> None:
    """Grant access to the devices' VFIO groups. Raises `HostError` if a device has no IOMMU group."""
    try:
        groups = [os.path.basename(os.readlink(f"{_PCI_FOLDER}/{address}/iommu_group")) for address in addresses]
    except OSError as exc:
        raise HostError(f"{exc.filename}: {exc.strerror}", hint="enable the host's IOMMU") from exc
    if groups:
        sandbox.device += ("/dev/vfio/vfio", *(f"/dev/vfio/{group}" for group in sorted(set(groups))))
        sandbox.read += (_PCI_FOLDER, "/sys/devices")
        sandbox.locks_memory = sandbox.has_huge_pages = True


def _sandbox(jail: Jail, folder: Path, program: Path, reach: Iterable[EgressTarget] = ()) -> Sandbox:
    sandbox = Sandbox()
    sandbox.user = _user_of(folder) if jail.kind is Kind.OWN_USER else -1
    assert sandbox.user, "own_folder() first"
    sandbox.folder, sandbox.run = str(folder), str(folder / RUN_FOLDER)
    libraries = f"/usr/lib/{getattr(sys.implementation, '_multiarch', '')}"
    # Without Debian's multiarch directory, expose all of /usr/lib.
    sandbox.read = [libraries if Path(libraries, "libc.so.6").exists() else "/usr/lib", str(program), str(folder / NODE_FOLDER)]
    # These have hard links to files that other VMs use too.
    linked = (str(path) for path in (folder / BASE_FOLDER, folder / LAYERS_FOLDER) if not path.is_symlink())
    sandbox.read += [path for path in (*_LIBRARIES, _RESOLVER, _OVERCOMMIT, *linked) if Path(path).exists()]
    sandbox.device = list(_DEVICES)
    if jail.has_groups:
        sandbox.place, sandbox.is_scope = str(cgroup_of(folder)), find_groups().is_systemds
    sandbox.has_bpf = jail.has_bpf
    if jail.blocks_private_ranges:
        sandbox.reach = default_rules(reach)
    return sandbox


def default_rules(reach: Iterable[EgressTarget]) -> list[str]:
    """Return the egress rules of a VM that starts now."""
    return reach_rules(reach, own=own_addresses(), resolvers=(host for host, _ in machine_resolvers()))


def own_folder(folder: Path) -> None:
    """Set up a VM's directory so that its process can create entries only below `run`. Idempotent; raises `HostError`."""
    run = folder / RUN_FOLDER
    with host_errors(f"cannot assign a user id to {folder.name}"):
        run.mkdir(mode=0o700, exist_ok=True)
        (folder / NODE_FOLDER).mkdir(mode=0o700, exist_ok=True)
        if os.geteuid() == 0:
            user = _user_of(folder) or free_user(folder)
            os.chown(folder, 0, user)
            folder.chmod(0o710)
            os.chown(run, user, user)


def give(path: Path, folder: Path, *, is_read_only: bool = False) -> None:
    """Let the VM's process open a file that the node created. Does nothing without root. Raises `OSError`."""
    user = _user_of(folder)
    if user:
        os.chown(path, 0 if is_read_only else user, user, follow_symlinks=False)
        path.chmod(0o640 if is_read_only else 0o600)


def _user_of(folder: Path) -> int:
    """Return the VM's user id; 0 if it has none."""
    group = folder.lstat().st_gid
    return group if USER_FIRST <= group < USER_FIRST + USER_COUNT else 0


def free_user(folder: Path) -> int:
    """Return a user id that no sibling directory uses. Two nodes on one host rarely collide among 2^28 ids."""
    taken = set()
    for path in folder.parent.iterdir():
        with contextlib.suppress(FileNotFoundError):
            taken.add(_user_of(path))
    at = int.from_bytes(blake2b(folder.name.encode(), digest_size=8).digest()) % USER_COUNT
    while USER_FIRST + at in taken:
        at = (at + 1) % USER_COUNT
    return USER_FIRST + at
