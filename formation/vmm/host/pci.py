"""Lists PCI devices and rebinds their drivers through sysfs.

To pass a device through, `driver_override` selects vfio-pci, the old driver is unbound, and vfio-pci is bound. Returning it
reverses these steps. Each call does only what is missing, so it can be repeated after a crash.

A fake sysfs cannot show these behaviours of real hardware: an unbind that blocks forever while a program uses the device,
firmware that does not survive a reset, and whether the IOMMU really isolates a group.

Source: Linux, Documentation/ABI/testing/sysfs-bus-pci and Documentation/driver-api/vfio.rst.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Collection
from dataclasses import KW_ONLY, dataclass
from pathlib import Path

from formation.core.errors import HostError
from formation.core.files.os_errors import host_errors
from formation.core.linux.syscalls import OwnedFd
from formation.vmm.host.gpu import VFIO_DRIVER, PciDevice, read_names

SYSFS = Path("/sys")
NAME_FILES = (Path("/usr/share/misc/pci.ids"), Path("/usr/share/hwdata/pci.ids"))
# modprobe reads only a few files; if it takes this long, the hardware is hung.
_LOAD_DEADLINE_S = 30.0
# The system unit denies loading modules. The fix is part of the message, because a VM's status has no hint.
_LOAD_FIX = f"on the host, run modprobe {VFIO_DRIVER}, and list it in /etc/modules-load.d/vfio.conf"


def write_attribute(path: Path, text: str) -> None:
    """Write a sysfs attribute with a single call. The device's driver can block it indefinitely."""
    with OwnedFd(os.open(path, os.O_WRONLY)) as fd:
        os.write(fd, text.encode())


def load_vfio() -> None:
    """Load the vfio-pci module. Raises `HostError`."""
    try:
        done = subprocess.run(
            ["modprobe", VFIO_DRIVER],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=_LOAD_DEADLINE_S,
            check=False,
            env={"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"},
        )
    except (OSError, subprocess.TimeoutExpired) as exc:
        raise _load_error(str(exc)) from exc
    if done.returncode:
        raise _load_error(done.stderr.decode(errors="replace").strip()[-200:])


def _load_error(cause: str) -> HostError:
    return HostError(
        f"cannot load {VFIO_DRIVER}: {cause}; {_LOAD_FIX}",
        hint="a node in a system service or a container may not load modules",
    )


@dataclass(eq=False, repr=False)
class PciBus:
    """The host's PCI devices. All methods block."""

    root: Path = SYSFS
    """The sysfs mount point."""
    _: KW_ONLY
    write: Callable[[Path, str], None] = write_attribute
    """Writes an attribute; tests use it to simulate the kernel."""
    load: Callable[[], None] = load_vfio
    """Loads vfio-pci if it is missing."""

    def __post_init__(self) -> None:
        self._bus = self.root / "bus" / "pci"

    def devices(self) -> tuple[PciDevice, ...]:
        """Return all devices, sorted by address; none if the host has no PCI bus."""
        try:
            addresses = sorted(os.listdir(self._bus / "devices"))
        except OSError:
            return ()
        return tuple(device for address in addresses if (device := self._device(address)) is not None)

    def driver(self, address: str) -> str:
        """Return the bound driver; empty for none."""
        return self._link(address, "driver")

    def override(self, address: str) -> str:
        """Return the device's `driver_override`; empty if it is not set."""
        text = self._read(address, "driver_override")
        return "" if text == "(null)" else text

    def give_to_vms(self, address: str) -> None:
        """Bind a device to vfio-pci and reset it. Raises `HostError`."""
        if self.driver(address) != VFIO_DRIVER:
            if not (self._bus / "drivers" / VFIO_DRIVER).is_dir():
                self.load()
            self._drive(address, driver=VFIO_DRIVER, override=VFIO_DRIVER)
        if (self._bus / "devices" / address / "reset").exists():
            self._write_checked(self._bus / "devices" / address / "reset", "1", f"cannot reset {address}")

    def give_back(self, address: str, *, driver: str, override: str) -> None:
        """Bind a device that no VM uses to its previous driver, or to none if `driver` is empty. Raises `HostError`."""
        if driver == VFIO_DRIVER or not (self._bus / "devices" / address).exists():
            # The device was already bound to vfio-pci, or has been removed.
            return
        if self.driver(address) not in ("", VFIO_DRIVER) and self.override(address) == override:
            return
        self._drive(address, driver=driver, override=override)

    def _drive(self, address: str, *, driver: str, override: str) -> None:
        folder = self._bus / "devices" / address
        # A lone newline clears the override.
        self._write_checked(folder / "driver_override", f"{override}\n", f"cannot set the driver override of {address}")
        held_by = self.driver(address)
        if held_by not in ("", driver):
            self._write_checked(folder / "driver" / "unbind", address, f"cannot unbind {address} from {held_by}")
        if driver and self.driver(address) != driver:
            # Bind by name, because a probe could pick another driver that supports the device.
            path = self._bus / "drivers" / driver / "bind"
            if path.exists():
                self._write_checked(path, address, f"cannot bind {address} to {driver}")
            else:
                self._write_checked(self._bus / "drivers_probe", address, f"cannot find a driver for {address}")
        if self.driver(address) != driver:
            raise HostError(
                f"{address} is bound to {self.driver(address) or 'no driver'}, not {driver or 'none'}", hint="see dmesg"
            )

    def _device(self, address: str) -> PciDevice | None:
        try:
            group, node = self._link(address, "iommu_group"), self._read(address, "numa_node")
            return PciDevice(
                address=address,
                class_=int(self._read(address, "class"), 16),
                vendor=int(self._read(address, "vendor"), 16),
                device=int(self._read(address, "device"), 16),
                group=int(group) if group else None,
                driver=self.driver(address),
                is_boot_screen=self._read(address, "boot_vga") == "1",
                can_reset=(self._bus / "devices" / address / "reset").exists(),
                numa_node=int(node) if node.isdigit() else None,
            )
        except ValueError:
            return None  # The device was removed meanwhile.

    def _read(self, address: str, name: str) -> str:
        try:
            return (self._bus / "devices" / address / name).read_text().strip()
        except OSError:
            return ""

    def _link(self, address: str, name: str) -> str:
        try:
            return os.path.basename(os.readlink(self._bus / "devices" / address / name))
        except OSError:
            return ""

    def _write_checked(self, path: Path, text: str, what: str) -> None:
        with host_errors(what, hint="run the node as root; see dmesg for details"):
            self.write(path, text)


def product_names(wanted: Collection[str], files: Collection[Path] = NAME_FILES) -> dict[str, str]:
    """Map `vendor:device` ids to product names, if the host has a PCI id database."""
    for path in files if wanted else ():
        try:
            with path.open(encoding="utf-8", errors="replace") as lines:
                return read_names(lines, wanted)
        except OSError:
            continue
    return {}
