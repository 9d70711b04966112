"""A real app VM whose containers are driven through `GuestContainers`, without a node."""

import base64
import hashlib
from contextlib import asynccontextmanager
from dataclasses import replace

import trio

from formation.core.model.process import ProcessSpec
from formation.core.model.workload.container import SHARES_DIRECTORY, ContainerOptions
from formation.core.model.workload.guest import EXPORTS_DIRECTORY, GuestOptions, SharedMount
from formation.pack.guest import AGENT_PROGRAM, VmGuestConfig, vm_config_cpio
from formation.pack.guest.container import container_cpio
from formation.pack.service import PackService
from formation.vmm.devices.folders.layout import lay_out_shares
from formation.vmm.guest.agent import GuestAgent
from formation.vmm.guest.containers import GuestContainers
from formation.vmm.hypervisor.hardware import Volume
from formation.vmm.hypervisor.interface import BootRequest
from tests.cache import CACHE
from tests.unit.pack.images import NoPeers
from tests.unit.vmm.machines import VM
from tests.unit.vmm.real_guest.test_changes import GUEST, ask, running

TIMEOUT_S = 60
IDLE = "exec sleep 9999"
VOLUMES = ("data", "other")


def mount(volume, path, **fields):
    return SharedMount(server="app--vm", volume=volume, path=path, **fields)


def options(*, container=None, **fields):
    return GuestOptions(container=ContainerOptions(**(container or {})), **fields)


def id_of(name):
    return "vm-" + base64.b32encode(hashlib.sha256(name.encode()).digest()[:10]).decode().lower()


class Container:
    """One connection to a container's agent."""

    def __init__(self, name):
        self.vm_id, self.log, self.words = id_of(name), "", []
        self.agent = GuestAgent(self.vm_id, self._take_word, on_log=self.take_log)
        self.scope, self.has_ended = trio.CancelScope(), False

    async def _take_word(self, word):
        self.words.append(word.decode().strip())

    async def take_log(self, data, _changes=()):
        self.log += data.decode(errors="replace")

    async def serve(self, containers):
        with self.scope:
            async with containers.connect(self.vm_id) as port:
                await self.agent.serve(port)
        self.has_ended = True

    async def until(self, condition):
        with trio.move_on_after(TIMEOUT_S):
            while not condition() and not self.has_ended:  # noqa: ASYNC110
                await trio.sleep(0.01)
        assert condition(), (self.words, self.agent.problem, self.log[-2000:])

    async def ready(self):
        await self.until(lambda: any(word.startswith(("ready", "failed")) for word in self.words))
        assert "ready" in self.words, (self.words, self.log)
        return self

    async def stop(self):
        self.agent.shut_down_nowait()
        await self.until(lambda: self.has_ended)


class AppVm:
    def __init__(self, hypervisor, own_image, images, nursery):
        self._hypervisor, self._own_image, self.images, self._nursery = hypervisor, own_image, images, nursery

    async def boot(self, shares=(), *, is_sealed=False):
        image = self._own_image
        volumes = tuple((name, f"{EXPORTS_DIRECTORY}/{name}", False) for name in VOLUMES)
        places = tuple((share.name, f"{SHARES_DIRECTORY}/{share.name}", share.is_read_only) for share in shares)
        config = VmGuestConfig(
            vm_id=VM, hostname="app--vm", is_app_vm=True, volumes=volumes, shares=places, overlays_shares=is_sealed
        )
        request = BootRequest(
            vm_id=VM,
            generation=1,
            vcpus=1,
            memory_mib=384,
            disk_gib=1,
            architecture=GUEST,
            kernel_path=image.kernel_path,
            initrd_paths=image.initrd_paths,
            config_cpio=vm_config_cpio(config, image.manifest),
            layer_paths=image.layer_paths,
            volumes=tuple(Volume(name=name, size_gib=1) for name in VOLUMES),
            shares=tuple(replace(share, is_read_only=share.is_read_only or is_sealed) for share in shares),
            nic=None,
            is_app_vm=True,
        )
        self.vm = await self._hypervisor.boot_vm(lay_out_shares(request) if shares else request)
        with trio.fail_after(2 * TIMEOUT_S):
            await self.vm.wait_ready()
        self.containers, self._numbers = GuestContainers(self.vm.agent), {}

    async def add_networks(self, *names):
        if new := [name for name in names if name not in self._numbers]:
            self._numbers |= zip(new, sorted(set(range(130, 250)) - set(self._numbers.values())), strict=False)
            await self._apply_networks()

    async def _apply_networks(self):
        plan = "".join(f"container {n} {id_of(name)} owner 10.0.2.{n}\nnamespace {n}\n" for name, n in self._numbers.items())
        assert await ask(self.vm, f"echo '{plan}end' | {AGENT_PROGRAM} router apply") == ""

    async def start(self, name, script=IDLE, *, image=0, user="", stop_timeout_s=None, **fields):
        """Start a container whose service is a shell script. `fields` are those of its `VmGuestConfig`."""
        process = ProcessSpec(entrypoint=("sh", "-c", script), user=user, stop_timeout_s=stop_timeout_s)
        config = VmGuestConfig(vm_id=id_of(name), hostname=name, process=process, **({"options": options()} | fields))
        await self.add_networks(name)
        serials = await self.vm.plug_layers(self.images[image].layer_paths)
        archive = container_cpio(config, self.images[image].manifest, layer_serials=serials)
        await self.containers.start(config.vm_id, archive, note=name.encode())
        return self.connect(name)

    async def run(self, name, script=IDLE, **fields):
        return await (await self.start(name, script, **fields)).ready()

    def connect(self, name):
        container = Container(name)
        self._nursery.start_soon(container.serve, self.containers)
        return container

    async def remove(self, *names):
        for name in names:
            await self.containers.remove(id_of(name))
            del self._numbers[name]
        await self._apply_networks()


def _context(directory, lines):
    (directory / "www").mkdir(parents=True)
    (directory / "www/index.html").write_text(directory.name)
    (directory / "Formfile").write_text(f"NAME {directory.name}\nFROM busybox\n{lines}\n")
    return directory


@asynccontextmanager
async def app_vm(directory, *, shares=(), is_sealed=False):
    """Boot an app VM. Each of the three images for containers has its name in /www/index.html."""
    pack = PackService(data_dir=directory / "services", cache_dir=CACHE, p2p=NoPeers())
    context = _context(directory / "app", "ENV FORMATION_CONTAINERS=1")
    async with running(directory, context) as (hypervisor, own_image), trio.open_nursery() as nursery:
        await nursery.start(pack.run)
        images = []
        for name in ("zero", "one", "two"):
            context = _context(directory / name, "COPY www /www\nENV FORMATION_PID_1=1")
            built = await pack.build_image(context, progress=lambda _: None, architecture=GUEST)
            images.append(await pack.resolve_image(built.digest, holders=(), progress=lambda _: None))
        app = AppVm(hypervisor, own_image, images, nursery)
        try:
            await app.boot(shares, is_sealed=is_sealed)
            yield app
        finally:
            with trio.CancelScope(shield=True):
                await hypervisor.remove_vm(VM)
        nursery.cancel_scope.cancel()
