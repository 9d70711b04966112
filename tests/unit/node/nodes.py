"""Complete nodes with an in-memory transport, store and hypervisor, and a small base image."""

from __future__ import annotations

import base64
import io
import random
import tarfile
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import trio

from formation.core.clock import NS_PER_MS
from formation.core.crypto.keys import KeyPair
from formation.core.errors import HostError
from formation.core.event import Event, NodeAdvertised, VmRequested, event_body
from formation.core.ids import AccountId, NodeId
from formation.core.intent import NONCE_SIZE_BYTES, Intent, SignedIntent, sign_intent
from formation.core.manifest import Manifest, found_network
from formation.core.spec import Resources
from formation.node.features.api.app import Application
from formation.node.features.guest.attach import PERMIT_VERB
from formation.node.settings import NodeSettings
from formation.node.wiring.assembly import assemble
from formation.node.wiring.node import Node
from formation.p2p.service import P2pService
from formation.pack.service import PackService
from formation.supervision import TaskStatus, start_tasks
from formation.testing.fabric import FakeFabric
from formation.testing.host import FakeHost, FakeVm
from formation.testing.hypervisor import FakeHypervisor
from formation.testing.store import MemoryDisk, MemoryStore
from formation.testing.transport import LoopbackNetwork
from formation.vmm.devices.passthrough import HostDevices
from formation.vmm.hypervisor.missing import MissingHypervisor
from tests.unit.node.asgi import Client
from tests.unit.pack.images import HELLO, small_base

START_MS = 1_800_000_000_000
USER = KeyPair(b"u" * 32)
OTHER = KeyPair(b"o" * 32)
STARTED_BY_TESTS = {"advertisement", "trial period", "IPv4 range", "backups", "owner settings", "notifications", "usage graphs"}
CAPACITY = Resources(vcpus=8, memory_mib=8192, disk_gib=100)
NO_IMAGE = "sha256:" + "0" * 64


class TrioClock:
    """A wall clock that follows trio's mock clock, optionally with an offset."""

    def __init__(self, ahead_s: float = 0.0) -> None:
        self.ahead_s = ahead_s

    def now_ns(self) -> int:
        return START_MS * NS_PER_MS + int((trio.current_time() + self.ahead_s) * 1e9)


def now_ms() -> int:
    return TrioClock().now_ns() // NS_PER_MS


class Nodes:
    """A cluster of `voters` voters and `observers` followers. A node runs only after `start`.

    Args:
      hosts: indices of the nodes that run VMs; the first one by default.
      name, first_key, network: distinguish several clusters on one loopback network.
      on_mesh: give the nodes a fake mesh and an advertised TCP API address.
    """

    has_host_folders = False

    def __init__(
        self,
        folder: Path,
        *,
        voters: int = 1,
        observers: int = 0,
        hosts: frozenset[int] = frozenset({0}),
        name: str = "test",
        first_key: int = 1,
        network: LoopbackNetwork | None = None,
        on_mesh: bool = False,
        seed: int = 0,
    ) -> None:
        self.seed = seed
        self.folder = folder
        self.keys = [KeyPair(bytes([first_key + i]) * 32) for i in range(voters + observers)]
        named = [(f"n{i}", key, (f"/memory/{key.node_id}",)) for i, key in enumerate(self.keys[:voters])]
        self.manifest: Manifest = found_network(name, voters=named, founded_ms=START_MS)
        self.network = network or LoopbackNetwork(7 + seed)
        self.disks = [MemoryDisk() for _ in self.keys]
        self.worlds = [FakeHost() for _ in self.keys]
        self.ahead_s = dict.fromkeys(range(len(self.keys)), 0.0)
        """The offset of each node's clock."""
        self.admins: dict[int, frozenset[AccountId]] = {}
        """The `node.admins` of nodes that start from now on."""
        self.settings: dict[int, dict[str, Any]] = {}
        """Other settings of nodes that start from now on."""
        self.liars: set[NodeId] = set()
        """Nodes that a test makes misbehave."""
        self.running: dict[int, Node] = {}
        self._hosts = hosts
        self._on_mesh = on_mesh
        self._scopes: dict[int, trio.CancelScope] = {}
        self._ended: dict[int, trio.Event] = {}
        self._nonces = random.Random(5)

    def __getitem__(self, index: int) -> Node:
        return self.running[index]

    def client(self, index: int = 0) -> Client:
        return Client(self.api(index))

    def api(self, index: int = 0) -> Application:
        return self.running[index].make_api()

    async def start(self, nursery: trio.Nursery, *indices: int) -> None:
        for index in indices:
            await nursery.start(self._run, index)

    async def await_height(self, height: int, *, without: Collection[int] = ()) -> None:
        """Wait until all running nodes have applied this height, so that a test can use any of them."""
        await eventually(
            lambda: all(node.state.status().height >= height for i, node in self.running.items() if i not in without)
        )

    async def stop(self, index: int) -> None:
        """Stop a node as if its process had been killed. Its guests keep running."""
        self._scopes[index].cancel()
        self.network.kill(self.keys[index].node_id)
        await self._ended[index].wait()

    def make(self, index: int) -> Node:
        key, clock, folder = self.keys[index], TrioClock(self.ahead_s[index]), self.folder / f"n{index}"
        folder.mkdir(exist_ok=True)
        settings = _settings(f"n{index}", folder, api_tcp="192.0.2.1:4701" if self._on_mesh else "")
        settings = replace(settings, admins=self.admins.get(index, frozenset()), **self.settings.get(index, {}))
        known = {k.node_id: (f"/memory/{k.node_id}",) for k in self.keys if k is not key}
        is_voter = index < len(self.manifest.voters)
        linked = frozenset(v.node_id for v in self.manifest.voters) if is_voter else frozenset()
        p2p = P2pService(
            transport=self.network.transport(key.node_id),
            known_peers=known,
            linked=linked,
            rng=random.Random((self.seed << 16) + index),
            link_suffix=self.manifest.protocol_suffix,
        )
        store = MemoryStore(self.disks[index])
        rng = random.Random((self.seed << 16) + len(self._scopes) * 100 + index)
        return assemble(
            settings,
            key=key,
            manifest=self.manifest,
            capacity=CAPACITY,
            clock=clock,
            rng=rng,
            p2p=p2p,
            store=store,
            pack=PackService(data_dir=folder / "images", cache_dir=folder / "cache", p2p=p2p, prepare=small_base),
            hypervisor=self.make_hypervisor(index, clock)
            if index in self._hosts
            else MissingHypervisor("none was asked for", hint="formation node --hypervisor auto"),
            host_devices=HostDevices(folder=folder, bus=None, gpus=(), cpus=()) if self.has_host_folders else None,
            make_fabric=(lambda secret, port: FakeFabric()) if self._on_mesh else None,
            read_host_memory=lambda: self.host_memory(index),
        )

    def host_memory(self, index: int):
        return None

    def make_hypervisor(self, index: int, clock: TrioClock) -> FakeHypervisor:
        return FakeHypervisor(clock=clock, world=self.worlds[index])

    def advertisement(self, index: int, node: Node) -> NodeAdvertised:
        return advertised(node)

    async def _run(self, index: int, *, task_status: TaskStatus[None]) -> None:
        node = self.make(index)
        self._ended[index] = trio.Event()
        with trio.CancelScope() as self._scopes[index]:
            async with trio.open_nursery() as services:
                await start_tasks(services, [task for task in node.tasks() if task.name not in STARTED_BY_TESTS])
                if index < len(self.manifest.voters):
                    await node.state.append_event(self.advertisement(index, node), node.key.node_id)
                self.running[index] = node
                task_status.started(None)
        self._ended[index].set()

    # --- user actions ---

    def sign(
        self,
        event: Event | None = None,
        object_id: str = "",
        *,
        key: KeyPair = USER,
        verb: str = "",
        body: bytes = b"\xa0",
        created_ms: int | None = None,
        network_id: bytes | None = None,
    ) -> SignedIntent:
        created_ms = now_ms() if created_ms is None else created_ms
        intent = Intent(
            account=key.public_key,
            verb=verb or (event.verb if event else ""),
            object_id=object_id,
            body=event_body(event) if event else body,
            nonce=self._nonces.randbytes(NONCE_SIZE_BYTES),
            created_ms=created_ms,
            expires_ms=created_ms + 60_000,
            key=key.public_key,
        )
        return sign_intent(key.sign, intent, network_id=self.manifest.network_id if network_id is None else network_id)  # type: ignore[arg-type] # bytes

    def permit(self, vm_id: str, *, key: KeyPair = USER, **changes: Any) -> str:
        intent = self.sign(object_id=vm_id, key=key, **({"verb": PERMIT_VERB} | changes))
        return base64.urlsafe_b64encode(intent.signed.raw).decode()

    async def build(self, index: int = 0, name: str = "hello") -> str:
        """Build an image and return its digest once it is certified."""
        answer = await self.client(index).post("/v1/images/build", context(), f"name={name}")
        digest: str = answer.lines()[-1]["image"]["digest"]
        return digest

    async def create(self, image: str, name: str = "web", *, key: KeyPair = USER, index: int = 0) -> str:
        """Request a VM and return its id."""
        answer = await self.client(index).post("/v1/intents", self.sign(requested(image, name), key=key).signed.raw)
        assert answer.status == 202, answer.body
        vm_id: str = answer.json()["object_id"]
        return vm_id

    async def boot(self, name: str = "web", *, index: int = 0) -> tuple[str, FakeVm]:
        """Create a VM, wait until it runs, and return its id and guest."""
        vm_id = await self.create(await self.build(index), name, index=index)
        await self.phase(vm_id, "running", index)
        return vm_id, self.worlds[index].processes[vm_id]

    async def phase(self, vm_id: str, phase: str, index: int = 0) -> None:
        """Wait until node `index` reports this phase."""

        def is_so() -> bool:
            record = self[index].state.view.vm(vm_id)
            return record is not None and self[index].vm_views.show(record)["phase"] == phase

        await eventually(is_so)


@asynccontextmanager
async def running(
    folder: Path,
    *,
    voters: int = 1,
    observers: int = 0,
    hosts: frozenset[int] = frozenset({0}),
    started: int | None = None,
    on_mesh: bool = False,
) -> AsyncIterator[Nodes]:
    """Run a cluster with all its nodes, or only the first `started`."""
    nodes = Nodes(folder, voters=voters, observers=observers, hosts=hosts, on_mesh=on_mesh)
    async with trio.open_nursery() as nursery:
        await nodes.start(nursery, *range(voters + observers if started is None else started))
        yield nodes
        # In every test, honest nodes must never penalise each other.
        honest = {key.node_id for key in nodes.keys} - nodes.liars
        records = [score for node in nodes.running.values() for score in node.p2p.scores()]
        assert all(score.node_id not in honest for score in records if score.offence_count), records
        nursery.cancel_scope.cancel()


async def eventually(check: Callable[[], bool], timeout_s: float = 60) -> None:
    with trio.fail_after(timeout_s):
        while not check():  # noqa: ASYNC110 - there is no event to wait for
            await trio.sleep(0.05)


def advertised(node: Node, **changes: Any) -> NodeAdvertised:
    fields: dict[str, Any] = {
        "name": node.settings.name,
        "addresses": (),
        "public_address": "127.0.0.1",
        "capacity": CAPACITY,
        "hypervisor": node.vmm.hypervisor_name,
        "version": "0",
    }
    return NodeAdvertised(**fields | changes)


def requested(image: str, name: str = "web", **changes: Any) -> VmRequested:
    fields: dict[str, Any] = {"name": name, "image": image, "image_name": "hello", "vcpus": 1, "memory_mib": 256, "disk_gib": 1}
    return VmRequested(**fields | changes)


def context(text: str = HELLO, page: bytes = b"<h1>hello</h1>") -> bytes:
    """A build context as a tar stream."""
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as archive:
        for name, data in (("Formfile", text.encode()), ("www/index.html", page)):
            member = tarfile.TarInfo(name)
            member.size = len(data)
            archive.addfile(member, io.BytesIO(data))
    return out.getvalue()


class FullDisk(MemoryStore):
    """A store that opens but fails on every write."""

    def commit(self, batches: Any) -> None:
        raise HostError("the disk is full", hint="make room")


def _settings(name: str, folder: Path, *, api_tcp: str = "") -> NodeSettings:
    return NodeSettings(
        name=name,
        data_dir=folder,
        cache_dir=folder / "cache",
        debian_mirror=(f"file:{folder}/no-mirror",),
        manifest=folder / "network.toml",
        listen=(),
        allow_peers=frozenset(),
        deny_peers=frozenset(),
        network_key=None,
        security="noise",
        admins=frozenset(),
        operators=frozenset({USER.account_id}),
        kademlia="auto",
        mdns=False,
        roles=(),
        relay="auto",
        public_address="127.0.0.1",
        api_socket=folder / "node.sock",
        api_tcp=api_tcp,
        hypervisor="none",
        accelerator="auto",
        vcpus=0,
        memory_mib=0,
        disk_gib=0,
        log_level="info",
        log_format="json",
    )
