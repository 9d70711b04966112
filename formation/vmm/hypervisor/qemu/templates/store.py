"""A node's templates: one directory for each account, kernel, initramfs and size.

| file | content |
|---|---|
| `KEY/memory` | QEMU's migration stream without the guest's pages |
| `KEY/base/` | those pages, and the library that maps them |
| `KEY.tmp/`, `vm-…/` | while a template is made: its files, and the directory of its process |

A template is made when a VM first needs it, and all VMs that need it meanwhile wait for it. It is valid until the host reboots,
so it is not synced. Its directory's modification time is its last use.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import structlog
import trio

from formation.core.errors import FormationError, HostError
from formation.core.ids import vm_id_of
from formation.core.units import GIB, MIB
from formation.pack.base.guest_runtime import INITRAMFS_SIZE_MAX_BYTES
from formation.supervision import TaskStatus, contain
from formation.vmm.hypervisor.interface import BootRequest
from formation.vmm.hypervisor.process.handle import boot_id
from formation.vmm.hypervisor.process.vm_directory import remove_tree
from formation.vmm.hypervisor.qemu.memory.base import BASE_MEMORY, compile_library, library_source
from formation.vmm.hypervisor.qemu.memory.stream import split_stream
from formation.vmm.hypervisor.qemu.qmp_connection import COMMAND_DEADLINE_S
from formation.vmm.hypervisor.qemu.snapshot import MEMORY_FILE
from formation.vmm.hypervisor.qemu.templates.handoff import MARKER_FILE, TEMPLATE_CPIO

log = structlog.get_logger(__name__)

TEMPLATES_FOLDER = "templates"
# A template takes 70 MiB and 2 % of its guest's memory.
TEMPLATE_COUNT_MAX = 8
TOTAL_SIZE_MAX_BYTES = 1 * GIB
UNUSED_S_MAX = 24 * 3600.0
SWEEP_INTERVAL_S = 3600.0
# Saving a larger guest takes longer than booting it.
MEMORY_MIB_MAX = 8 * 1024
# A template is never what fills the node's disk.
FREE_SIZE_MIN_BYTES = 2 * GIB
# Further VMs boot, so that many sizes or accounts at once do not evict each other's templates before their first use.
MAKING_COUNT_MAX = 4
# Making one takes 4 s under emulation. After this time VMs boot instead, but a busy host still finishes it for later ones.
WAIT_S_MAX = 90.0
MAKE_DEADLINE_S = 900.0
# After a failure, the VMs of that template boot for this long.
RETRY_S = 3600.0
FAILURE_COUNT_MAX = 256
# A busy host makes the clones of a good template time out. So a template is removed only after several timeouts.
TIMEOUT_COUNT_MAX = 3

_PARTIAL_SUFFIX = ".tmp"
_WHOLE_STREAM = "stream"

SaveGuest = Callable[[BootRequest, Path], Awaitable[None]]
"""Boots a guest until it waits, writes its migration stream to the new file, and removes the guest."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """A template on the disk."""

    key: str
    size_bytes: int
    unused_s: float
    has_clones: bool


def choose_evictions(entries: Iterable[Entry]) -> list[str]:
    """Return the keys of the templates that have expired or exceed a limit. The most recently used ones stay."""
    evicted, count, size_bytes = [], 0, 0
    for entry in sorted(entries, key=lambda entry: entry.unused_s):
        has_expired = entry.unused_s > UNUSED_S_MAX and not entry.has_clones
        if has_expired or count == TEMPLATE_COUNT_MAX or size_bytes + entry.size_bytes > TOTAL_SIZE_MAX_BYTES:
            evicted.append(entry.key)
        else:
            count, size_bytes = count + 1, size_bytes + entry.size_bytes
    return evicted


def can_be_cloned(request: BootRequest) -> bool:
    """Whether a VM can start from a template. GPUs, shares and a NUMA node each need memory of another kind."""
    has_own_memory = request.gpus or request.shares or (request.cpus is not None and request.cpus.memory_node is not None)
    return bool(request.owner) and not (has_own_memory or request.suits_older_nodes) and request.memory_mib <= MEMORY_MIB_MAX


class Templates:
    """Finds, makes and evicts templates.

    Args:
      describe: returns all that a guest's memory depends on in the hypervisor. It may block.
      is_enabled: if False, no VM gets a template, and all are evicted.
    """

    def __init__(self, root: Path, *, save: SaveGuest, describe: Callable[[BootRequest], object], is_enabled: bool) -> None:
        self._root, self._save, self._describe, self._is_enabled = root, save, describe, is_enabled
        self._making: dict[str, tuple[trio.Event, float]] = {}
        """The end of each attempt, and the time until which VMs wait for it."""
        self._retry_at_s: dict[str, float] = {}
        self._postponed: deque[str] = deque(maxlen=TEMPLATE_COUNT_MAX)
        self._timed_out: deque[str] = deque(maxlen=TEMPLATE_COUNT_MAX * TIMEOUT_COUNT_MAX)
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: TaskStatus[None]) -> None:
        """Make and evict templates until cancelled."""
        try:
            async with trio.open_nursery() as self._nursery:
                await self._sweep()
                task_status.started(None)
                while True:
                    await trio.sleep(SWEEP_INTERVAL_S)
                    await contain("VM templates", self._sweep)
        finally:
            self._nursery = None

    async def find(self, request: BootRequest, *, is_returning: bool = False) -> Path | None:
        """Return the directory of a VM's template, making it if needed; None if the VM should boot.

        Args:
          is_returning: the VM has run before, as at a failover. Making a template takes longer than a boot, and would prolong
            its outage. So that is left to the next VM that needs the template.
        """
        if not self._is_enabled or not can_be_cloned(request):
            return None
        try:
            key = await trio.to_thread.run_sync(self._key_of, request)
        except OSError:
            return None  # The boot reports the missing file.
        if self._retry_at_s.get(key, 0) > trio.current_time():
            return None
        if key not in self._making and not _touch(self._root / key):
            if self._nursery is None or len(self._making) >= MAKING_COUNT_MAX:
                return None
            if is_returning and key not in self._postponed:
                self._postponed.append(key)
                return None
            self._making[key] = trio.Event(), trio.current_time() + WAIT_S_MAX
            self._nursery.start_soon(contain, "VM templates", self._make, key, request)
        if key in self._making:
            ended, wait_until_s = self._making[key]
            with trio.move_on_at(wait_until_s):
                await ended.wait()
        return self._root / key if _touch(self._root / key) else None

    async def reject(self, template: Path, why: str, *, after_s: float) -> None:
        """Remove a template whose clone failed after this time, although the same VM could boot."""
        if after_s >= COMMAND_DEADLINE_S:  # the shortest deadline of a start
            self._timed_out.append(template.name)
            if self._timed_out.count(template.name) < TIMEOUT_COUNT_MAX:
                log.warning("vm.template_failed", template=template.name, error=why, effect="one VM has booted instead")
                return
        if template.exists():
            self._note_failure(template.name, why)
            with suppress(OSError):
                await trio.to_thread.run_sync(remove_tree, template)

    def _note_failure(self, key: str, why: str) -> None:
        log.warning("vm.template_failed", template=key, error=why, effect="its VMs boot instead")
        self._retry_at_s[key] = trio.current_time() + RETRY_S
        if len(self._retry_at_s) > FAILURE_COUNT_MAX:
            del self._retry_at_s[next(iter(self._retry_at_s))]

    def _key_of(self, request: BootRequest) -> str:
        stats = [(str(path), path.stat()) for path in (request.kernel_path, *request.initrd_paths)]
        files = [(path, stat.st_ino, stat.st_size) for path, stat in stats]
        parts = (request.owner, files, library_source(), self._describe(_blank(request, vm_id_of(bytes(32)))))
        return _boot_prefix() + hashlib.sha256(repr(parts).encode()).hexdigest()[:32]

    async def _make(self, key: str, request: BootRequest) -> None:
        partial, began_s = self._root / (key + _PARTIAL_SUFFIX), trio.current_time()
        try:
            with trio.fail_after(MAKE_DEADLINE_S):
                await trio.to_thread.run_sync(_prepare, partial, request)
                await self._save(_blank(request, _vm_id_of(key)), partial / _WHOLE_STREAM)
            await trio.to_thread.run_sync(_publish, partial, self._root / key, request.memory_mib)
            log.info("vm.template_made", template=key, owner=request.owner, took_s=round(trio.current_time() - began_s, 2))
        except (FormationError, OSError, trio.TooSlowError) as exc:
            self._note_failure(key, str(exc) or f"it was not ready within {MAKE_DEADLINE_S:.0f} s")
        finally:
            self._making.pop(key)[0].set()
        await self._sweep()

    async def _sweep(self) -> None:
        """Remove evicted templates, and all that an earlier boot of the host or an interrupted attempt has left."""
        try:
            names, entries = await trio.to_thread.run_sync(_list, self._root)
            kept = {entry.key for entry in entries} - {*choose_evictions(entries)} if self._is_enabled else set()
            for name in names - kept:
                if not any(name in (key + _PARTIAL_SUFFIX, _vm_id_of(key)) for key in self._making):
                    await trio.to_thread.run_sync(remove_tree, self._root / name)
        except OSError as exc:
            log.warning("vm.templates_not_evicted", error=exc.strerror)


def _blank(request: BootRequest, vm_id: str) -> BootRequest:
    """Return the request for a VM's template. It names each field that it takes from the VM."""
    return BootRequest(
        vm_id=vm_id,
        generation=0,
        vcpus=request.vcpus,
        memory_mib=request.memory_mib,
        disk_gib=0,
        architecture=request.architecture,
        kernel_path=request.kernel_path,
        initrd_paths=request.initrd_paths,
        config_cpio=TEMPLATE_CPIO,
        # The save reads all unused memory, which otherwise costs a page fault for every 4 KiB.
        has_huge_pages=True,
        nic=None,
        is_app_vm=request.is_app_vm,
    )


def _vm_id_of(key: str) -> str:
    return vm_id_of(hashlib.sha256(key.encode()).digest())


def _boot_prefix() -> str:
    return f"{boot_id()[:8]}-"


def _touch(template: Path) -> bool:
    try:
        os.utime(template)
    except OSError:
        return False
    return True


def _prepare(partial: Path, request: BootRequest) -> None:
    archives = (path for path in request.initrd_paths if path.stat().st_size <= INITRAMFS_SIZE_MAX_BYTES)
    if not any(MARKER_FILE.encode() in path.read_bytes() for path in archives):
        raise HostError("the image's guest runtime is too old", hint="install musl-tools, or build the image again")
    partial.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    if shutil.disk_usage(partial.parent).free < FREE_SIZE_MIN_BYTES:
        raise HostError("the node's disk is nearly full", hint="free space on the node's disk")
    remove_tree(partial)
    partial.mkdir(mode=0o700)
    compile_library(partial)


def _publish(partial: Path, template: Path, memory_mib: int) -> None:
    whole = partial / _WHOLE_STREAM
    with whole.open("rb") as source, (partial / MEMORY_FILE).open("xb") as target, (partial / BASE_MEMORY).open("xb") as base:
        base.truncate(memory_mib * MIB)
        split_stream(source, target, base.fileno())
    whole.unlink()
    (partial / BASE_MEMORY).chmod(0o444)
    partial.rename(template)


def _list(root: Path) -> tuple[set[str], list[Entry]]:
    """Return the names of all entries, and the valid templates among them."""
    names, entries = set(os.listdir(root)) if root.exists() else set(), []
    for name in names:
        if name.startswith(_boot_prefix()) and not name.endswith(_PARTIAL_SUFFIX):
            with suppress(FileNotFoundError):
                folder, base, stream = ((root / name / file).stat() for file in (".", BASE_MEMORY, MEMORY_FILE))
                size_bytes, unused_s = base.st_blocks * 512 + stream.st_size, time.time() - folder.st_mtime
                entries.append(Entry(key=name, size_bytes=size_bytes, unused_s=unused_s, has_clones=base.st_nlink > 1))
    return names, entries
