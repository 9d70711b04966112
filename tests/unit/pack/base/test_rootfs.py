from __future__ import annotations

import os
import shutil
import struct
from collections import Counter
from pathlib import Path

import lz4.block
import pytest

from formation.core.errors import HostError
from formation.core.linux.architecture import AMD64, ARM64, NATIVE
from formation.pack.base import crun, ssh_server
from formation.pack.base.modules import (
    MODULES_CONTAINERS,
    MODULES_FIRST,
    MODULES_LATER,
    MODULES_LAYERS,
    MODULES_SHARES,
    module_depends,
)
from formation.pack.base.rootfs import prepare_base
from formation.pack.base.vmlinux import extract_vmlinux
from formation.pack.fs.cpio import read_cpio

pytestmark = pytest.mark.slow


def make_vmlinux(*, note_type: int = 18) -> bytes:
    """A 64-bit ELF file whose only segment is a Xen note."""
    note = struct.pack("<III4sQ", 4, 8, note_type, b"Xen\0", 0x1000)
    header = bytearray(64)
    header[:4] = b"\x7fELF"
    struct.pack_into("<Q", header, 32, 64)
    struct.pack_into("<HH", header, 54, 56, 1)
    return bytes(header) + struct.pack("<IIQQQQQQ", 4, 4, 120, 0, 0, len(note), len(note), 4) + note


def make_bzimage(vmlinux: bytes) -> bytes:
    """A bzImage with one setup sector, compressed as Debian does it."""
    block: bytes = lz4.block.compress(vmlinux, store_size=False)
    payload: bytes = b"\x02\x21\x4c\x18" + struct.pack("<I", len(block)) + block + struct.pack("<I", len(vmlinux))
    image = bytearray(1024 + 16)
    image[0x1F1] = 1
    image[0x202:0x206] = b"HdrS"
    struct.pack_into("<II", image, 0x248, 16, len(payload))
    return bytes(image) + payload


def test_vmlinux_is_extracted_from_a_bzimage() -> None:
    vmlinux = make_vmlinux()
    assert extract_vmlinux(make_bzimage(vmlinux)) == vmlinux


@pytest.mark.parametrize(
    ("image", "message"),
    [
        (b"", "not a bzImage"),
        (make_bzimage(b"not ELF at all" * 20), "not an ELF file"),
        (make_bzimage(make_vmlinux(note_type=1)), "no PVH entry"),
        (make_bzimage(make_vmlinux())[: 1024 + 16 + 8] + b"\xff" * 80, "corrupt"),
        (make_bzimage(make_vmlinux()).replace(b"\x02\x21\x4c\x18", b"\x28\xb5\x2f\xfd"), "unknown compression format"),
    ],
)
def test_an_unbootable_kernel_is_rejected(image: bytes, message: str) -> None:
    """The error comes at extraction instead of at boot."""
    with pytest.raises(HostError, match=message):
        extract_vmlinux(image)


def test_module_dependencies_are_read_from_modinfo() -> None:
    """Dashes become underscores, as in the kernel."""
    assert module_depends(b"ELF\0license=GPL\0depends=virtio-ring,virtio\0name=x\0") == ("virtio_ring", "virtio")
    assert module_depends(b"\0depends=\0") == ()
    assert module_depends(b"ELF") == ()


_BUILT_IN = sorted({*MODULES_FIRST, *MODULES_LAYERS, *MODULES_LATER, *MODULES_SHARES, *MODULES_CONTAINERS} - {"virtio_net"})
TOOLS = {
    "apt-cache": f'echo "Depends: linux-image-6.1.0-1-cloud-{NATIVE} (= 1)"',
    "apt-get": """
[ $1 = download ] || exit 0
shift 2
for name; do echo $name >${name}_1_amd64.deb; echo $name >>"$HOME/downloads"; done""",
    "musl-gcc": 'exec cc "$@"',
    "cc": """
case $1 in
--version) echo "cc 1" ;;
-print-file-name=*) echo "$HOME/vmlinuz" ;;
*) while [ $1 != -o ]; do shift; done; echo agent >$2 ;;
esac""",
    "dpkg-deb": """
case $2 in
*linux*)
    mkdir -p $3/boot $3/lib/modules/6.1/k
    cp "$HOME/vmlinuz" $3/boot/vmlinuz-6.1
    printf '\\0depends=failover\\0' >$3/lib/modules/6.1/k/virtio_net.ko
    printf '\\0depends=\\0' >$3/lib/modules/6.1/k/failover.ko
    for name in """
    + " ".join(_BUILT_IN)
    + """; do echo kernel/$name.ko; done >$3/lib/modules/6.1/modules.builtin
    ;;
*busybox*)
    mkdir -p $3/bin
    printf '#!/bin/sh\\necho bin/busybox; echo bin/ls; echo usr/bin/env\\n' >$3/bin/busybox
    chmod 755 $3/bin/busybox
    ;;
*)
    for name in """
    + " ".join((*ssh_server._FILES, *crun._FILE_OF_PACKAGE.values(), NATIVE.loader))
    + """; do echo $name >$3/$name; done
    ;;
esac""",
}


def download_counts(home: Path) -> set[int]:
    """Return how often the packages were each downloaded."""
    return set(Counter((home / "downloads").read_text().split()).values())


@pytest.fixture
def tools(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory of fake Debian tools, placed first in PATH."""
    folder = tmp_path / "tools"
    folder.mkdir()
    for name, script in TOOLS.items():
        (folder / name).write_text(f"#!/bin/sh\n{script}\n")
        (folder / name).chmod(0o755)
    (tmp_path / "vmlinuz").write_bytes({AMD64: make_bzimage(make_vmlinux()), ARM64: bytes(0x38) + b"ARM\x64"}[NATIVE])
    monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH']}")
    monkeypatch.setenv("HOME", str(tmp_path))
    return folder


def test_packages_are_downloaded_once(tmp_path: Path, tools: Path) -> None:
    """The base also lists module dependencies and links the busybox applets."""
    said: list[str] = []
    first = prepare_base(tmp_path / "cache", report=said.append)
    second = prepare_base(tmp_path / "cache", report=said.append)
    assert (first.cached, second.cached) == (False, True)
    assert download_counts(tmp_path) == {1}
    assert len(said) == 3
    entries = {e.name: e for e in read_cpio(first.initramfs_path.read_bytes())}
    assert entries["lib/modules/6.1/modules.dep"].data == b"failover.ko:\nvirtio_net.ko: failover.ko\n"
    assert entries["lib/modules/first"].data == b"virtio_net\n"
    assert entries["base/usr/bin/env"].data == b"../../bin/busybox"
    assert entries["formation/agent"].data == b"agent\n"
    assert entries["init"].data.startswith(b"#!/base/bin/busybox sh\n")


@pytest.mark.parametrize("name", ["cache", "cache/packages"])
def test_a_removed_cache_is_downloaded_again(tmp_path: Path, tools: Path, name: str) -> None:
    before = prepare_base(tmp_path / "cache", report=print).initramfs_path.read_bytes()
    shutil.rmtree(tmp_path / name)
    assert prepare_base(tmp_path / "cache", report=print).initramfs_path.read_bytes() == before
    assert download_counts(tmp_path) == {2}


@pytest.mark.parametrize("name", ["vmlinux", "initramfs.cpio", "sums.json"])
@pytest.mark.parametrize("data", [None, b"", b"\xff[1]"])
def test_a_corrupt_base_is_rebuilt(tmp_path: Path, tools: Path, name: str, data: bytes | None) -> None:
    """Otherwise the corruption would enter every later image."""
    first = prepare_base(tmp_path / "cache", report=lambda _: None)
    kernel, initramfs = first.kernel_path.read_bytes(), first.initramfs_path.read_bytes()
    path = first.kernel_path.parent / name
    path.unlink()
    if data is not None:
        path.write_bytes(data)
    again = prepare_base(tmp_path / "cache", report=lambda _: None)
    assert not again.cached
    assert (again.kernel_path.read_bytes(), again.initramfs_path.read_bytes()) == (kernel, initramfs)
    assert prepare_base(tmp_path / "cache", report=lambda _: None).cached


def test_the_cache_of_an_older_version_gets_crun_only_when_it_is_needed(tmp_path: Path, tools: Path) -> None:
    """Its kernel stays, and with it the digests of images. A damaged archive is made again."""
    archive = prepare_base(tmp_path / "cache", report=print).prepare_crun()
    content = archive.read_bytes()
    archive.write_bytes(b"damaged")
    next(tmp_path.glob("cache/packages/crun_*")).unlink()
    base = prepare_base(tmp_path / "cache", report=print)
    assert (base.cached, download_counts(tmp_path)) == (True, {1})
    assert base.prepare_crun().read_bytes() == content
    assert download_counts(tmp_path) == {1, 2}


def test_a_mirror_that_lacks_crun_is_asked_for_one_package_only(tmp_path: Path, tools: Path) -> None:
    base = prepare_base(tmp_path / "cache", report=print)
    next(tmp_path.glob("cache/packages/crun_*")).unlink()
    (tools / "apt-get").write_text('#!/bin/sh\n[ $1 = download ] || exit 0\necho "$*" >"$HOME/downloads"; exit 100')
    with pytest.raises(HostError, match="cannot download crun") as caught:
        base.prepare_crun()
    assert (tmp_path / "downloads").read_text() == "download -q crun\n"
    assert "node.debian_mirror" in caught.value.hint


def test_the_base_does_not_depend_on_the_cache_directory(tmp_path: Path, tools: Path) -> None:
    one, two = (prepare_base(tmp_path / name, report=lambda _: None) for name in ("a", "b"))
    assert one.initramfs_path.read_bytes() == two.initramfs_path.read_bytes()
    assert one.kernel_path.read_bytes() == two.kernel_path.read_bytes()


def test_a_missing_apt_is_reported_with_an_alternative(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(HostError, match="apt-get is not installed") as caught:
        prepare_base(tmp_path / "cache", report=lambda _: None)
    assert "copy" in caught.value.hint


def test_a_cache_of_another_user_is_named_as_such(tmp_path: Path) -> None:
    def refuse(_: str) -> None:
        raise PermissionError(13, "Permission denied")

    with pytest.raises(HostError, match="Permission denied") as caught:
        prepare_base(tmp_path / "cache", report=refuse)
    assert "chown" in caught.value.hint


def test_an_apt_failure_is_reported_and_leaves_no_files(tmp_path: Path, tools: Path) -> None:
    (tools / "apt-get").write_text("#!/bin/sh\n[ $1 = update ] && exit\necho 'E: Unable to locate package' >&2; exit 100\n")
    with pytest.raises(HostError, match="apt-get download failed: E: Unable to locate package") as caught:
        prepare_base(tmp_path / "cache", report=lambda _: None)
    assert "node.debian_mirror" in caught.value.hint
    assert sorted(p.name for p in (tmp_path / "cache").iterdir()) == ["base.lock", "debian"]


def test_a_compressed_module_is_not_taken_for_a_built_in_one(tmp_path: Path, tools: Path) -> None:
    (tools / "dpkg-deb").write_text((tools / "dpkg-deb").read_text().replace("failover.ko", "failover.ko.xz"))
    with pytest.raises(HostError, match="no uncompressed module failover"):
        prepare_base(tmp_path / "cache", report=lambda _: None)


def test_cached_packages_of_another_release_are_replaced(tmp_path: Path, tools: Path) -> None:
    """Formation 0.1.0 cached the host's own kernel package, which on Debian 13 it could not use."""
    (tmp_path / "cache/packages").mkdir(parents=True)
    for name in ("linux-image-6.12.9+deb13-cloud-amd64", "busybox-static", *ssh_server.PACKAGES):
        (tmp_path / f"cache/packages/{name}_13_amd64.deb").touch()
    base = prepare_base(tmp_path / "cache", report=lambda _: None)
    assert base.sources == (f"linux-image-6.1.0-1-cloud-{NATIVE}_1_amd64.deb", "busybox-static_1_amd64.deb")
