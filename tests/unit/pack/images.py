"""A small fake base and loopback nodes for image tests."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import trio

from formation.core.crypto.keys import KeyPair
from formation.core.ids import NodeId
from formation.core.linux.architecture import ARCHITECTURES, NATIVE, Architecture
from formation.p2p.service import P2pService
from formation.p2p.transport import StreamHandler
from formation.pack.base.rootfs import BaseFiles
from formation.pack.builder.image import BuildProgress
from formation.pack.fs.cpio import regular_file, with_parents, write_cpio
from formation.pack.kernel.files import SSH_PATH
from formation.pack.service import BuiltImage, PackService
from formation.pack.store.caches import cache_of
from formation.testing.transport import LoopbackNetwork

OTHER = next(each for each in ARCHITECTURES if each is not NATIVE)
HELLO = 'NAME hello\nFROM busybox\nMEMORY 256\nCOPY www /www\nEXPOSE 80\nENTRYPOINT ["httpd", "-f"]\n'


def small_base(cache_dir: Path, *, report: Callable[[str], None], architecture: Architecture = NATIVE) -> BaseFiles:
    """Write random files in place of the kernel and the initramfs archives."""
    place = cache_of(cache_dir, architecture) / "base" / "0123456789abcdef"
    cached = place.is_dir()
    place.mkdir(parents=True, exist_ok=True)
    report("making a small base")
    (place / "vmlinux").write_bytes(random.Random(1 if architecture is NATIVE else 5).randbytes(700_000))
    (place / "initramfs.cpio").write_bytes(random.Random(2).randbytes(300_000))
    (place / "ssh.cpio").write_bytes(write_cpio(with_parents([regular_file(SSH_PATH, random.Random(3).randbytes(200_000))])))
    (place / "optional.cpio").write_bytes(random.Random(4).randbytes(1000))
    (place / "containers.cpio").write_bytes(random.Random(6).randbytes(1100))
    (place / "crun.cpio").write_bytes(random.Random(7).randbytes(1200))
    return BaseFiles(
        kernel_path=place / "vmlinux",
        initramfs_path=place / "initramfs.cpio",
        ssh_path=place / "ssh.cpio",
        optional_modules_path=place / "optional.cpio",
        container_modules_path=place / "containers.cpio",
        prepare_crun=lambda: place / "crun.cpio",
        sources=("kernel.deb",),
        cached=cached,
    )


@dataclass(frozen=True)
class Node:
    """A node's image manager with its peer-to-peer service."""

    p2p: P2pService
    pack: PackService


def network() -> LoopbackNetwork:
    """Return a loopback network with short delays."""
    return LoopbackNetwork(1, delay_s=(0.0, 0.001))


def make_node(network: LoopbackNetwork, folder: Path, seed: int, *, quota_bytes: int = 0) -> Node:
    key = KeyPair(bytes([seed]) * 32)
    p2p = P2pService(transport=network.transport(key.node_id), known_peers={}, linked=frozenset(), rng=random.Random(seed))
    own = folder / f"node{seed}"
    pack = PackService(data_dir=own / "images", cache_dir=own / "cache", p2p=p2p, prepare=small_base, quota_bytes=quota_bytes)
    return Node(p2p, pack)


@asynccontextmanager
async def running(nodes: Sequence[Node]) -> AsyncIterator[None]:
    """Run the nodes, all connected to each other."""
    async with trio.open_nursery() as nursery:
        for node in nodes:
            await nursery.start(node.p2p.run)
            await nursery.start(node.pack.run)
        for node in nodes:
            for other in nodes:
                if other is not node:
                    node.p2p.add_known_peer(other.p2p.node_id, (f"/memory/{other.p2p.node_id}",))
        with trio.fail_after(60):
            while not all(peer.connected for node in nodes for peer in node.p2p.peers()):  # noqa: ASYNC110 - no event for all
                await trio.sleep(0.05)
        yield
        nursery.cancel_scope.cancel()


async def build(pack: PackService, context: Path, text: str = HELLO) -> BuiltImage:
    """Build an image that contains one web page."""
    (context / "www").mkdir(parents=True, exist_ok=True)
    (context / "www" / "index.html").write_text("<h1>hello</h1>")
    (context / "Formfile").write_text(text)

    def ignore(_: BuildProgress) -> None:
        return

    return await pack.build_image(context, progress=ignore)


class NoPeers(P2pService):
    """A fake peer-to-peer service without peers."""

    def __init__(self) -> None:
        self.served: dict[str, StreamHandler] = {}

    @property
    def node_id(self) -> NodeId:
        return KeyPair(bytes(32)).node_id

    def serve_stream(self, protocol: str, handler: StreamHandler, *, is_bulk: bool = False) -> None:
        self.served[protocol] = handler

    def provide(self, key: bytes) -> None:
        """Do nothing."""

    def stop_providing(self, key: bytes) -> None:
        """Do nothing."""
