"""A container image is imported from a tar, exported to another node and booted there."""

from __future__ import annotations

import hashlib
from pathlib import Path

import pytest
import trio

from formation.core.crypto.keys import KeyPair
from formation.pack.base.rootfs import prepare_base
from formation.pack.builder.image import BuildProgress
from formation.pack.fs.cpio import read_cpio
from formation.pack.pull.resolver import LocalImage
from formation.pack.reference import parse_base
from formation.pack.service import PackService
from tests.cache import CACHE
from tests.unit.pack.base.test_boot import CONFIG, booted, free_port, pytestmark
from tests.unit.pack.container_images import NEEDS_REGISTRY, Layout, folder, link, make_tar, member, write_bundle
from tests.unit.pack.fs.test_erofs_writer import boundary_files
from tests.unit.pack.images import NoPeers

__all__ = ["pytestmark"]

KEY = KeyPair(bytes(32))


def ignore(_: BuildProgress) -> None:
    """Discard build progress."""


async def take(tmp_path: Path, node: str, text: str) -> tuple[PackService, LocalImage, bool]:
    """Import an image into a new node."""
    pack = PackService(data_dir=tmp_path / node, cache_dir=CACHE, p2p=NoPeers())
    pack._images.recover()
    found = await pack.import_image(parse_base(text), context_dir=tmp_path, progress=ignore)
    image = await pack.resolve_image(found.digest, holders=(), progress=lambda _: None)
    return pack, image, found.was_container


@NEEDS_REGISTRY
@pytest.mark.deep("guests")
async def test_a_container_image_boots_after_export_and_import(tmp_path: Path) -> None:
    """Layers, whiteouts, variables, working directory and user behave as in a container."""
    entries = {entry.name: entry.data for entry in read_cpio(prepare_base(CACHE, report=print).initramfs_path.read_bytes())}
    files = {f"files/{name}": data for name, data in boundary_files().items()}
    lower = make_tar(
        *(member(name, data) for name, data in files.items()),
        member("sums", "".join(f"{hashlib.sha256(data).hexdigest()}  /{name}\n" for name, data in files.items())),
        folder("usr"),
        folder("usr/bin"),
        link("bin", "usr/bin"),
        member("usr/bin/busybox", entries["base/bin/busybox"], mode=0o755),
        link("usr/bin/sh", "busybox"),
        folder("etc"),
        member("etc/passwd", "root:x:0:0::/:/bin/sh\nweb:x:700:700::/:/bin/sh\n"),
        member("srv/old", "old"),
    )
    upper = make_tar(
        member("srv/.wh.old"),
        member(
            "bin/serve",
            "#!/bin/sh\nbusybox sha256sum -c -s /sums &&\n"
            'echo "$(id -u) $(pwd) $(ls /srv) $(busybox stat -c %u:%a .) $A"; exec busybox sleep 1000\n',
            mode=0o755,
        ),
        folder("srv/www", uid=700),
    )
    run = {"Cmd": ["/bin/serve"], "WorkingDir": "/srv/www", "User": "web", "Env": ["PATH=/bin", "A=two words"]}
    Layout(tmp_path / "layout").add_image(lower, upper, run=run)
    await trio.run_process(["skopeo", "copy", "--quiet", f"oci:{tmp_path}/layout", f"docker-archive:{tmp_path}/web.tar:web:1"])
    pack, image, was_container = await take(tmp_path, "here", "oci:./web.tar")
    assert was_container
    write_bundle(await pack.export_image(image.digest, key=KEY, built_by=KEY.node_id), tmp_path / "out")
    _, again, was_container = await take(tmp_path, "there", "oci:./out")
    assert (again.digest, was_container) == (image.digest, False)
    with trio.fail_after(100):
        async with booted(tmp_path, again, CONFIG, await free_port()) as guest:
            await guest.until_ready()
            while "[web] 700 /srv/www www 700:755 two words" not in guest.log():  # noqa: ASYNC110 - a file that another process writes
                await trio.sleep(0.05)
            await guest.shut_down()
