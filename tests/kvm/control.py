"""The control of a failed suite: the same kernel under plain QEMU, without a node, its sandbox, its devices or its init.

If this guest fails too, the machine cannot run guests reliably, and the suite's failure is no evidence against Formation.
"""

from __future__ import annotations

import json
import subprocess
import tarfile
import tempfile
from pathlib import Path

from formation.core.linux.architecture import AMD64, NATIVE
from formation.pack.fs.cpio import regular_file, write_cpio
from formation.pack.manifest import parse_manifest

# Together about as long as a suite's guest runs, because the faults of an emulated machine are sporadic.
BOOT_COUNT = 3
WORK_S = 120
BOOT_S_MAX = 300.0
_DONE = "control: done"
# Like the suite's guest, it starts processes, touches memory and idles.
_INIT = """\
#!/base/bin/busybox sh
set -e
export PATH=/base/bin
end=$(($(busybox date +%s) + {work_s}))
while [ "$(busybox date +%s)" -lt "$end" ]; do
    busybox cp /base/bin/busybox /copy
    busybox cmp /base/bin/busybox /copy
    busybox sleep 1
done
echo '{done}'
busybox sleep 1
busybox poweroff -f
"""


def run_control(image: Path, logs: Path, *, accelerator: str, boot_count: int = BOOT_COUNT, work_s: int = WORK_S) -> bool:
    """Boot the kernel of an exported image several times, print each result, and return whether all guests survived."""
    with tempfile.TemporaryDirectory(prefix="formation-control-") as name:
        _unpack(image, Path(name), _INIT.format(work_s=work_s, done=_DONE))
        for number in range(1, boot_count + 1):
            failure = _boot(Path(name), logs / f"control-{number}.log", accelerator, timeout_s=BOOT_S_MAX + work_s)
            print(f"{'control':<17}{f'plain QEMU, boot {number}':<28}{f'FAILED  {failure}' if failure else 'ok'}", flush=True)
            if failure:
                return False
    return True


def _unpack(image: Path, directory: Path, init: str) -> None:
    with tarfile.open(image) as archive:

        def blob(digest: str) -> bytes:
            return archive.extractfile(f"blobs/{digest.replace(':', '/')}").read()

        bundle = json.loads(blob(json.load(archive.extractfile("index.json"))["manifests"][0]["digest"]))
        manifest = parse_manifest(blob(bundle["subject"]["digest"]))
        (directory / "kernel").write_bytes(blob(manifest.kernel.digest))
        own = write_cpio([regular_file("control", init.encode(), 0o755)])
        (directory / "initrd").write_bytes(own + blob(manifest.initramfs[0].digest))


def _boot(directory: Path, log: Path, accelerator: str, *, timeout_s: float) -> str:
    """Return how the guest has failed, or "" if it did its work."""
    command = (
        *(NATIVE.qemu_program, "-nodefaults", "-display", "none", "-no-reboot", "-serial", "stdio", "-m", "192"),
        *("-machine", "q35" if NATIVE is AMD64 else "virt,gic-version=max", "-accel", accelerator, "-cpu", "max"),
        *("-kernel", "kernel", "-initrd", "initrd"),
        *("-append", f"console={NATIVE.console} panic=-1 no_timer_check rdinit=/control"),
    )
    with log.open("wb") as output:
        try:
            done = subprocess.run(
                command, cwd=directory, stdin=subprocess.DEVNULL, stdout=output, stderr=output, timeout=timeout_s, check=False
            )
        except subprocess.TimeoutExpired:
            return f"the guest did not finish within {timeout_s:.0f} s; see {log.name}"
    if _DONE.encode() in log.read_bytes():
        return ""
    what = f"QEMU exited with status {done.returncode}" if done.returncode else "the guest reset itself"
    return f"{what}; see {log.name}"
