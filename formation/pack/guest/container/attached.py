"""What a container's archive has for its serial devices. `attached/serial.c` reads it.

| path below `/formation/serial` | content |
|---|---|
| `minors` | the minor number of each device |
| `MINOR.in`, `MINOR.out` | its pipes from and to the host |
| `cuse` | the kernel's device that creates them |
"""

from __future__ import annotations

import stat
from collections.abc import Iterator, Sequence

from formation.core.codec import sha256
from formation.core.model.workload.host.attached import SerialDevice
from formation.pack.fs.cpio import CpioEntry, character_device, regular_file
from formation.pack.guest import encode_list

SERIAL_MAJOR = 188
"""That of /dev/ttyUSB0. A guest has no USB."""
_MINOR_COUNT = 1 << 20
_CUSE = (10, 203)


def serial_minor(container_id: str, source: str) -> int:
    """Return a device's minor number in its app VM. It is a hash, so that a restarted node finds it again."""
    return int.from_bytes(sha256(f"{container_id}{source}".encode())) % _MINOR_COUNT


def serial_entries(container_id: str, devices: Sequence[SerialDevice]) -> Iterator[CpioEntry]:
    """Yield the files above, and the device files that crun mounts into the container."""
    if minors := sorted({serial_minor(container_id, each.source) for each in devices}):
        yield regular_file("formation/serial/minors", encode_list([str(minor) for minor in minors]), 0o600)
        yield character_device("formation/serial/cuse", *_CUSE, 0o600)
    for minor in minors:
        yield character_device(f"dev/serial-{minor}", SERIAL_MAJOR, minor, 0o666)
        for end in ("in", "out"):
            yield CpioEntry(name=f"formation/serial/{minor}.{end}", mode=stat.S_IFIFO | 0o600)
