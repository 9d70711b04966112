"""Updates through the real apt and dpkg-deb, from a signed mirror on this machine. Its packages are for arm64, and tiny."""

import hashlib
import shutil
import subprocess
import time

import pytest

from formation.core.errors import HostError
from formation.core.linux.architecture import ARM64
from formation.pack.base import crun, ssh_server
from formation.pack.kernel.files import KERNEL_FILE, MODULES
from formation.pack.kernel.store import KernelStore
from tests.unit.pack.base.test_retired_suites import MAIN, SECURITY, UPDATES, debian  # noqa: F401
from tests.unit.pack.kernel.updates import banner, release

pytestmark = [pytest.mark.skipif(shutil.which("apt-get") is None, reason="needs apt"), pytest.mark.slow]
variant = pytest.mark.deep("faults")


class Node:
    def __init__(self, mirror):
        self.mirror, self.pool = mirror, mirror.root / "live/debian-security"
        mirror.publish("live", MAIN, UPDATES)

    @property
    def store(self):
        """The store as a node that has just started sees it."""
        return KernelStore(self.mirror.root / "kernels", cache_dir=self.mirror.root / "cache")

    def update(self, report=print):
        return self.store.update(ARM64, report)

    def kept(self):
        return sorted(path.name for path in self.store.directory.iterdir() if path.is_dir())

    def offer(self, number, *, dropbear="1"):
        name, shown = f"linux-image-{release(number, ARM64)}", f"lib/modules/{release(number, ARM64)}"
        kernel = {"boot/vmlinuz-6.1": bytes(0x38) + b"ARM\x64" + banner(number, ARM64), f"{shown}/modules.builtin": b""}
        kernel |= {f"{shown}/{module}.ko": b"%d" % number for module in (*MODULES, "gpio_keys", "nfsv4", "nfsd")}
        names = (*ssh_server._FILES, *crun._FILE_OF_PACKAGE.values(), ARM64.loader)
        server = {f"usr/lib/{file}": dropbear.encode() for file in names}
        packages = {package: ("1", {}) for package in (*ssh_server.PACKAGES, *crun.PACKAGES)}
        packages |= {
            name: (f"6.1.{number}-1", kernel),
            "dropbear-bin": (dropbear, server),
            "busybox-static": ("1", {"bin/busybox": b"b"}),
        }
        shutil.rmtree(self.pool, ignore_errors=True)
        listed = f"Package: linux-image-cloud-arm64\nVersion: 1\nArchitecture: arm64\nDepends: {name}\nFilename: x\nSize: 1\n\n"
        listed += "\n".join(self._pack(package, *rest) for package, rest in packages.items())
        self.mirror.publish("live", SECURITY, packages=listed)

    def _pack(self, name, version, files):
        control, tree = f"Package: {name}\nVersion: {version}\nArchitecture: arm64\n", self.pool / name
        for path, data in (files | {"DEBIAN/control": f"{control}Maintainer: a\nDescription: a\n".encode()}).items():
            (tree / path).parent.mkdir(mode=0o755, parents=True, exist_ok=True)
            (tree / path).write_bytes(data)
        subprocess.run(["dpkg-deb", "-Znone", "--build", tree], check=True, capture_output=True)
        data = (self.pool / f"{name}.deb").read_bytes()
        return f"{control}Filename: {name}.deb\nSize: {len(data)}\nSHA256: {hashlib.sha256(data).hexdigest()}\n"


@pytest.fixture
def node(debian):  # noqa: F811
    debian.architecture = "arm64"
    made = Node(debian)
    made.offer(100)
    return made


def test_an_update_is_downloaded_once_and_leaves_the_cache_of_builds_alone(node):
    first, lines, before_s = node.update(), [], time.time()
    assert (first.kernel.version, node.kept()) == ("6.1.100-1", [first.name])
    again = node.update(lines.append)
    assert (again.name, len(lines)) == (first.name, 1)
    assert node.store.newest("arm64").checked_s >= before_s
    assert node.store.newest("amd64") is None
    assert not (node.mirror.root / "cache").exists()


@variant
def test_the_update_before_the_newest_is_kept_for_a_rollback(node):
    node.update()
    node.offer(101)
    second = node.update()
    node.offer(101, dropbear="2")
    third = node.update()
    assert (third.kernel, third.packages["dropbear-bin"]) == (second.kernel, "2")
    assert node.kept() == sorted((second.name, third.name))
    for expected in (second, None, None):
        node.store.roll_back(ARM64)
        assert node.store.newest("arm64") == expected


@variant
@pytest.mark.parametrize("fault", ["forged", "older", "gone", "interrupted"])
def test_a_failed_update_leaves_the_old_kernel(node, fault):
    def report(text):
        if fault == "interrupted" and text.startswith("storing"):
            raise HostError("stopped")

    first = node.update()
    node.offer(99 if fault == "older" else 101)
    package = node.pool / "dropbear-bin.deb"
    if fault == "forged":
        package.write_bytes(package.read_bytes().replace(b"Maintainer: a", b"Maintainer: b"))
    if fault == "gone":
        shutil.rmtree(node.pool)
    cause = {"forged": "Hash Sum mismatch", "older": "out of date", "gone": "Release file", "interrupted": "stopped"}[fault]
    with pytest.raises(HostError, match=cause):
        node.update(report)
    assert (node.store.newest("arm64"), node.kept()) == (first, [first.name])
    assert node.store.is_intact(first)


@variant
def test_an_update_repairs_damaged_files(node):
    first = node.update()
    (node.store.directory / first.name / KERNEL_FILE).write_bytes(b"damaged")
    assert not node.store.is_intact(first)
    assert node.store.is_intact(node.update())
