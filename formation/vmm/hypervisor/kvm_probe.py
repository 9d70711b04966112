"""Tests whether KVM is usable, by running a tiny guest.

`/dev/kvm` can exist and be useless: on a paravirtual host the kernel emulates each instruction, and Linux takes minutes to boot
or never does. The probe recognises that by the CPU time in the kernel, so a busy host only delays it. That verdict and a
success are cached until the host reboots or the probe's command changes. Any other failure may be temporary, and is not cached.
"""

from __future__ import annotations

import os
import select
import subprocess
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
import trio

from formation.core.errors import HostError
from formation.core.files.formats import UnreadableFileError, encode_file, read_file
from formation.core.linux.architecture import AMD64, ARM64, NATIVE
from formation.vmm.hypervisor.arm64_image import printing_image
from formation.vmm.hypervisor.cloud_hypervisor.wire import printed_errors
from formation.vmm.hypervisor.process.handle import boot_id
from formation.vmm.hypervisor.process.vm_directory import write_durably
from formation.vmm.hypervisor.pvh import PROBE_TEXT, probe_payload

KVM_DEVICE = Path("/dev/kvm")
KERNEL_FILE = "probe.elf"
"""The probe guest, in the hypervisor's working directory."""
PROBE_GUESTS = {AMD64: probe_payload(), ARM64: printing_image(PROBE_TEXT)}
# A hypervisor starts in 0.2-0.5 s, and the payload takes 2 ms. The rest is margin for a busy or nested host.
PROBE_DEADLINE_S = 30.0
EMULATED = "KVM did not run a test guest at hardware speed: this host's kernel emulates each instruction"
# Such a kernel used 4.7 s of system time and 0.03 s of user time for QEMU's firmware alone. A guest on hardware counts as user
# time.
_EMULATED_SYSTEM_S_MIN = 1.5
_EMULATED_SYSTEM_PER_USER_MIN = 10
_POLL_S = 0.1
_CAUSE_LENGTH_MAX = 240
_OUTPUT_SIZE_MAX_BYTES = 4096


class ProbeResult(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The cached result of a probe."""

    boot_id: str
    version: str
    """The hypervisor's version and the probe's command."""
    works: bool
    why: str


async def probe_kvm(argv: Sequence[str | Path], *, version: str, cache_path: Path) -> ProbeResult:
    """Test whether a guest runs on KVM.

    Args:
      argv: the command that boots `KERNEL_FILE` on KVM, with the first serial port on stdout.
      version: the hypervisor's version.
      cache_path: where the result is cached. If it is not writable, every call probes.
    """
    this_boot, key = boot_id(), " ".join(map(str, (version, *argv)))
    if not os.access(KVM_DEVICE, os.R_OK | os.W_OK):
        why = f"this user may not open {KVM_DEVICE}" if KVM_DEVICE.exists() else f"this machine has no {KVM_DEVICE}"
        return ProbeResult(boot_id=this_boot, version=key, works=False, why=why)
    cached = await trio.to_thread.run_sync(_read_cache, cache_path)
    if cached is not None and (cached.boot_id, cached.version) == (this_boot, key):
        return cached
    why = await trio.to_thread.run_sync(_why_not, argv)
    found = ProbeResult(boot_id=this_boot, version=key, works=not why, why=why or "a test guest ran on KVM")
    if why in ("", EMULATED):
        # The directory may be another user's, or the disk full; only the cache is lost.
        with suppress(HostError):
            await trio.to_thread.run_sync(write_durably, cache_path, encode_file(found))
    return found


def _read_cache(path: Path) -> ProbeResult | None:
    try:
        return read_file(path, ProbeResult, fix="")
    except UnreadableFileError:
        return None  # Only a cache, and `formation doctor` may run as a user who cannot read it.


def _why_not(argv: Sequence[str | Path]) -> str:
    with tempfile.TemporaryDirectory(prefix="formation-probe-") as folder:
        (Path(folder) / KERNEL_FILE).write_bytes(PROBE_GUESTS[NATIVE])
        try:
            child = subprocess.Popen(
                argv,
                cwd=folder,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        except OSError as exc:
            return f"{argv[0]} cannot be started: {exc.strerror}"
        with child:
            try:
                return _watch(child)
            finally:
                child.kill()


def _watch(child: subprocess.Popen[bytes]) -> str:
    """Wait until the guest prints `PROBE_TEXT`. Returns why it did not."""
    assert child.stdout is not None
    deadline_s = time.monotonic() + PROBE_DEADLINE_S
    output = b""
    while PROBE_TEXT not in output:
        if _is_emulated(child.pid):
            return EMULATED
        if time.monotonic() > deadline_s:
            return f"KVM did not run a test guest within {PROBE_DEADLINE_S:.0f} s"
        if select.select([child.stdout], [], [], _POLL_S)[0]:
            data = os.read(child.stdout.fileno(), _OUTPUT_SIZE_MAX_BYTES)
            if not data:
                text = output.decode(errors="replace").strip()
                cause = printed_errors(text).strip().rpartition("\n")[2] or "no output"
                return f"KVM did not run a test guest: {cause[-_CAUSE_LENGTH_MAX:]}"
            output = (output + data)[-_OUTPUT_SIZE_MAX_BYTES:]
    return ""


def _is_emulated(pid: int) -> bool:
    try:
        # Fields 14 and 15 of proc_pid_stat(5), counted after the command's name.
        user, system = map(int, Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[11:13])
    except OSError:
        return False
    return system >= max(_EMULATED_SYSTEM_S_MIN * os.sysconf("SC_CLK_TCK"), _EMULATED_SYSTEM_PER_USER_MIN * user)
