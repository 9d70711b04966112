"""The steps of a self-test.

A step passes only if random data that it wrote has come back. It returns that evidence as a sentence, or raises a
FormationError. It writes new data first, so it does not depend on what a failed step has left.
"""

from __future__ import annotations

import json
import os
import socket
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from formation.cli.selftest.image import HTTP_PORT, Registry
from formation.cli.selftest.isolation import leave_host_network
from formation.cli.selftest.node import NAME, ScratchNode
from formation.cli.selftest.packages import GuestPackages, copy_packages
from formation.core.config import Value
from formation.core.errors import HostError
from formation.core.linux.architecture import AMD64, NATIVE, find_architecture
from formation.core.units import KIB, MIB, format_size
from formation.pack.base.apt_sources import check_mirror
from formation.vmm.host.memory import read_host_memory

# Many blocks of a disk, and many packets.
SAMPLE_SIZE_BYTES = 256 * KIB
# For the node, the app and its clone, so that the test does not push the user's apps out of memory.
MEMORY_MIN_MIB = 1024
VOLUME_FILE, FOLDER_FILE = "/data/sample", "/config/sample"
_SERVICE, _CLONE, _TARGET = "app", f"{NAME}-clone", "disk"
_BOOT_ID = "/proc/sys/kernel/random/boot_id"
_CLOCKS = "/sys/devices/system/clocksource/clocksource0/available_clocksource"
_DAMAGED = "the new version has overwritten the data"
_PORT_TIMEOUT_S, _PORT_POLL_S = 20.0, 0.5
_LOG_LINE_COUNT = 200


class Selftest:
    """The state that the steps share.

    Args:
      settings: the user's.
      report: receives the progress of downloads.
    """

    def __init__(self, directory: Path, settings: Mapping[str, Value], report: Callable[[str], None]) -> None:
        self.node = ScratchNode(directory)
        self.folder, self.target = directory / "appdata", directory / "backups"
        self.port = 0
        self.host: dict[str, str] = {}
        """What the node says about its hypervisor, once it runs."""
        self._settings, self._report = settings, report
        self._architecture = find_architecture(str(settings["node.architecture"].value)) or NATIVE
        self._packages: GuestPackages | None = None
        self._registry: Registry | None = None
        self._files = {VOLUME_FILE: b""}
        """What each of the app's files in a volume or host folder must hold."""
        self._backed_up: dict[str, bytes] = {}

    def close(self) -> None:
        """Stop the node and the registry."""
        self.node.stop()
        if self._registry is not None:
            self._registry.close()

    def get_packages(self) -> str:
        """Get the guest's kernel and programs."""
        self._packages = copy_packages(
            Path(str(self._settings["node.cache_dir"].value)).expanduser().absolute(),
            self.node.cache_dir,
            architecture=self._architecture,
            mirror=check_mirror(self._settings["node.debian_mirror"].value),
            report=self._report,
        )
        return f"{self._packages.kernel}, busybox and crun"

    def start_node(self) -> str:
        """Start a node, which must have a hypervisor."""
        if (memory := read_host_memory()) and memory.available_mib < MEMORY_MIN_MIB:
            raise HostError(
                f"{memory.available_mib}MiB of memory is available, and the test needs {format_size(MEMORY_MIN_MIB * MIB)}",
                hint="stop an app or another program, and run the test again",
            )
        self.node.start(self._settings, has_mesh=leave_host_network())
        host = self.node.fetch("status")["host"]
        if not host["accelerator"]:
            raise HostError(f"the node has no hypervisor: {host['why']}", hint=host["hint"])
        self.host = {name: host[name] for name in ("hypervisor", "version", "accelerator", "why", "hint")}
        if host["accelerator"] != "kvm" and self._settings["node.accelerator"].value == "auto":
            self.host["hint"] = next((row["fix"] for row in self.node.fetch("doctor") if row["name"] == "kvm"), "")
        how = "with KVM" if host["accelerator"] == "kvm" else "emulated"
        return f"{host['hypervisor'].partition('/')[0]} {host['version']}, {how}"

    def boot(self) -> str:
        """Deploy the app, which must have a kernel of its own."""
        assert self._packages is not None
        self._registry = Registry(self._packages.busybox, self._architecture)
        self._registry.publish(version=1)
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self.port = probe.getsockname()[1]
        self._up()
        sample = _sample()
        _compare(self._shell("cat", data=sample), sample, what="the output of a command in the app")
        release, boot_id, *clocks = self._shell(f"uname -r; cat {_BOOT_ID} {_CLOCKS}").decode(errors="replace").split()
        if boot_id == Path(_BOOT_ID).read_text().strip():
            raise HostError("the app runs on the host's kernel, and not in a VM")
        # On x86-64, Linux offers this clock only if it runs on KVM.
        if self._architecture is AMD64 and self.host["accelerator"] == "kvm" and "kvm-clock" not in clocks:
            raise HostError("the node says that it uses KVM, but the app's kernel does not run on KVM")
        return f"the app runs on its own Linux {release}"

    def try_volume(self) -> str:
        """Write to the volume, and read it in a new VM, which has nothing in its caches."""
        self._write_files()
        boot_id = self._read(_BOOT_ID)
        self.node.run("down", "--project-name", NAME, "--yes")
        self._up()
        if self._read(_BOOT_ID) == boot_id:
            raise HostError("the app's VM has kept running after formation down")
        self._check(self._files, when="after a restart")
        return "its data has survived a restart of the VM"

    def try_folder(self) -> str:
        """Add a host folder, and pass a file through it in each direction. After a failure, the app goes on without it."""
        self.folder.mkdir(exist_ok=True)
        # For an ordinary user, the guest's root is another user of the host. Nobody else can enter the parent.
        self.folder.chmod(0o777)
        (given := self.folder / "given").write_bytes(sample := _sample())
        given.chmod(0o644)
        self._up({"type": "bind", "source": str(self.folder).replace("$", "$$"), "target": "/config"})
        _compare(self._read("/config/given"), sample, what="the host's file in the app")
        sample = self._write(FOLDER_FILE)
        _compare((self.folder / "sample").read_bytes(), sample, what="the app's file on the host")
        self._files[FOLDER_FILE] = sample
        return "the host and the app read each other's files"

    def try_port(self) -> str:
        """Download a file through the published port."""
        sample = self._write("/www/sample")
        _compare(_download(self.port, "/sample"), sample, what="the file from the app's port")
        return f"{format_size(SAMPLE_SIZE_BYTES)} have arrived over HTTP"

    def back_up(self) -> str:
        """Back the app up to a directory, and read its files from there."""
        self._write_files()
        self.node.run("backup", "target", "add", _TARGET, str(self.target), "--drill-every", "none")
        self.node.run("app", "backup", NAME)
        stored = {VOLUME_FILE: f"/{NAME}-data/sample", FOLDER_FILE: f"{self.folder}/sample"}
        for path, sample in self._files.items():
            found = self.node.run("backup", "cp", f"{NAME}:{stored[path]}", "-", "--from", _TARGET)
            _compare(found, sample, what=f"{_name_of(path)} in the backup")
        self._backed_up = self._files
        return f"it has the data of {self._places()}"

    def restore(self) -> str:
        """Overwrite the app's data, and get it back from the backup."""
        self._write_files()
        self.node.run("app", "restore", NAME, "--from", _TARGET, "--yes")
        self._check(self._backed_up, when="after the restore")
        return f"the overwritten data of {self._places()} is back"

    def clone(self) -> str:
        """Start a clone, which must have the app's present data, and must not change the app's."""
        self._write_files()
        self.node.run("app", "clone", NAME, _CLONE, "--yes")
        try:
            self._check(self._files, when="in the clone", app=_CLONE)
            for path in self._files:
                self._write(path, app=_CLONE)
            self._check(self._files, when="after a write in the clone")
        finally:
            self.node.run("down", "--project-name", _CLONE, "--yes")
        return "it has the app's data, and its writes do not reach the app"

    def undo_update(self) -> str:
        """Publish a version that passes its rehearsal, and then damages the live app's data and exits."""
        assert self._registry is not None
        self._write_files()
        paths, boot_id = " ".join(self._files), self._read(_BOOT_ID).decode(errors="replace").strip()
        damage = f"for path in {paths}; do echo damaged >$path || exit 2; done; sync; echo {_DAMAGED}; exit 1"
        # With this delay, only --now starts the update.
        self.node.run("app", "updates", NAME, "--mode", "apply", "--wait-days", "30")
        self._registry.publish(
            version=2, before_start=f"cat {paths} >/dev/null; if grep -q {boot_id} {_BOOT_ID}; then {damage}; fi"
        )
        last = self.node.fetch("app", "updates", NAME, "--now")["last"]
        if last is None:
            raise HostError("the node has not tried the new version")
        if last["outcome"] != "undone":
            raise HostError(f"the update is {last['outcome']}, and not undone: {last['text']}", hint=last["hint"])
        if _DAMAGED.encode() not in self.node.run("app", "logs", NAME, "--tail", str(_LOG_LINE_COUNT)):
            raise HostError(f"the update was undone before the new version had run: {last['text']}")
        self._check(self._files | {"/version": b"1"}, when="after the undone update")
        return "a bad version damaged the data; the old version and data are back"

    def _up(self, *folders: Mapping[str, str]) -> None:
        assert self._registry is not None
        service = {
            "image": self._registry.reference,
            "volumes": ["data:/data", *folders],
            "ports": [f"127.0.0.1:{self.port}:{HTTP_PORT}"],
        }
        file = self.node.directory / "project" / "compose.yaml"
        file.parent.mkdir(exist_ok=True)
        file.write_text(json.dumps({"name": NAME, "services": {_SERVICE: service}, "volumes": {"data": {}}}))
        self.node.run("up", "--file", str(file), "--in-vm", "--yes")

    def _shell(self, script: str, *, data: bytes = b"", app: str = NAME) -> bytes:
        return self.node.run("vm", "exec", "-i", f"{app}-{_SERVICE}", "--", "sh", "-ec", script, data=data)

    def _read(self, path: str, *, app: str = NAME) -> bytes:
        return self._shell(f"cat {path}", app=app)

    def _write(self, path: str, *, app: str = NAME) -> bytes:
        self._shell(f"cat >{path}; sync", data=(sample := _sample()), app=app)
        return sample

    def _write_files(self) -> None:
        self._files = {path: self._write(path) for path in self._files}

    def _check(self, files: Mapping[str, bytes], *, when: str, app: str = NAME) -> None:
        for path, sample in files.items():
            _compare(self._read(path, app=app), sample, what=f"{_name_of(path)} {when}")

    def _places(self) -> str:
        return "the volume and the host folder" if FOLDER_FILE in self._files else "the volume"


@dataclass(frozen=True, slots=True)
class Step:
    """One line of the result."""

    name: str
    run: Callable[[Selftest], str]
    needs: str = ""
    """The step without which this one is skipped."""


STEPS = (
    Step("packages", Selftest.get_packages),
    Step("node", Selftest.start_node, needs="packages"),
    Step("boot", Selftest.boot, needs="node"),
    Step("volume", Selftest.try_volume, needs="boot"),
    Step("folder", Selftest.try_folder, needs="boot"),
    Step("port", Selftest.try_port, needs="boot"),
    Step("backup", Selftest.back_up, needs="volume"),
    Step("restore", Selftest.restore, needs="backup"),
    Step("clone", Selftest.clone, needs="volume"),
    Step("update", Selftest.undo_update, needs="volume"),
)


def _sample() -> bytes:
    return os.urandom(SAMPLE_SIZE_BYTES)


def _name_of(path: str) -> str:
    return {VOLUME_FILE: "the volume's file", FOLDER_FILE: "the host folder's file"}.get(path, "the image's version")


def _compare(found: bytes, expected: bytes, *, what: str) -> None:
    if found != expected:
        how = "other bytes" if len(found) == len(expected) else f"{len(found)} bytes in place of {len(expected)}"
        raise HostError(f"{what} is wrong: it has {how}")


def _download(port: int, path: str) -> bytes:
    deadline_s = time.monotonic() + _PORT_TIMEOUT_S
    while True:
        # Unlike urllib, this ignores the user's proxy.
        connection = HTTPConnection("127.0.0.1", port, timeout=_PORT_TIMEOUT_S)
        try:
            connection.request("GET", path)
            return connection.getresponse().read(SAMPLE_SIZE_BYTES + 1)
        except (OSError, HTTPException) as exc:
            if time.monotonic() > deadline_s:
                # Root's test has a network of its own.
                hint = "check that the firewall allows connections on the loopback interface" if os.geteuid() else ""
                raise HostError(f"the app's port does not respond: {exc}", hint=hint) from exc
            time.sleep(_PORT_POLL_S)
        finally:
            connection.close()
