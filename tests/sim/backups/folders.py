"""An app's host folders: what its services and its owner write there, and the checks that apply at all times.

| check | what must hold |
|---|---|
| `copy` | a copy's mirror has the folders as they were since the services' last write, unless the node reports a problem |
| `start` | a service starts only on a folder and a volume that it once had together; no write-back changes a folder under it |
| `back` | the node changes a folder only for a restore, an undo or a recovery |
| `replaced` | each file that the node replaces or removes is kept in the folder's hidden directory |
| `paused` | the node ends each pause before the guest's limit, unless the folder is too slow to read |
"""

import itertools
import math
import os
import random
from contextlib import asynccontextmanager
from contextvars import ContextVar
from pathlib import PurePosixPath

import trio

from formation.core.share import folder_share_name
from formation.core.spec.mirrors import files_path, mirror_name
from formation.vmm.copies.runner.captures import Captures
from formation.vmm.devices.folders.hidden import REPLACED
from tests.sim.backups.folder_hosts import real_path, simulate_hosts
from tests.sim.backups.guests import SERVICES, History
from tests.sim.backups.mirror_guest import MirrorProcess
from tests.sim.nodes.hypervisor import Hypervisor
from tests.sim.nodes.plan import APP

LAYOUTS = (
    {"db": "/simulated/db"},
    {"db": "/simulated/db", "web": "/simulated/web"},
    {"db": "/simulated/appdata", "web": "/simulated/appdata/web"},
)
"""Each service's folder."""
FILE_NAMES = ("settings", "journal", "tables/a", "tables/b")
HOST_EDIT_CHANCE = 0.1
_CAPTURED = ContextVar("captured")


class FolderHistory(History):
    """A state also has the content of each folder, by its path. A content maps absolute paths to data."""

    def __init__(self, world, rng):
        super().__init__(world, rng)
        self.paths = rng.choice(LAYOUTS)
        self.states[0] |= {path: {} for path in self.paths.values()}
        self.home = len(world.node_ids) - 1
        """The machine with the folders."""
        self.copied_states = []
        """What a power cut would have left at the moment of each copy, which does not wait for cached writes."""

    def could_have(self, data):
        return self.has(data) or any(data.items() <= state.items() for state in self.copied_states)

    def mounted(self):
        return super().mounted() | self.read_folders()

    def read_folders(self):
        files = self.read_files()
        return self.by_folder({path: data for path, data in files.items() if REPLACED not in path})

    def read_files(self):
        root, files = str(real_path(self._world, self.home, "")), {}
        for directory, _, names in os.walk(root):
            for name in names:
                with open(f"{directory}/{name}", "rb") as file:
                    files[file.name.removeprefix(root)] = file.read()
        return files

    def by_folder(self, files):
        contents = {path: {} for path in self.paths.values()}
        for path, data in files.items():
            contents[max(each for each in contents if path.startswith(f"{each}/"))][path] = data
        return contents


class Folders:
    def __init__(self, world, patch, history):
        self.history, self.rng, self._world = history, random.Random(f"folders {world.plan.seed}"), world
        self.trees = {}
        """Row -> the content of a mirror."""
        self.contents = history.read_folders()
        """What the folders had after their last known change."""
        self.may_go_back = self.may_mix = False
        """`may_mix`: the owner restores the volumes without the folders."""
        self.delay_s = 0
        """The next last pass of a worker takes this much longer."""
        self.started = {}
        """The data that the services had at their last start."""
        self.copy_count = 0
        self.expired_count = 0
        """How many pauses have run out. Each but the first stretches the interval between copies."""
        self._may_expire, self._numbers, self._with_volume = False, itertools.count(1), set()
        self._awaited, self._steps_left, self._is_due = "", math.inf, trio.Event()
        self._edited = []
        """The contents since a service last wrote to a folder."""
        simulate_hosts(world, patch, self)
        patch.setattr(Hypervisor, "make_vm", lambda hypervisor, request: MirrorProcess(hypervisor, request, self))
        self._note_boot = world.checks.note_boot
        patch.setattr(world.checks, "note_boot", self._check_start)
        self._watch_copies(patch)

    # --- writes ---

    async def write(self):
        for service, path in itertools.cycle(self.history.paths.items()):
            await trio.sleep(self.rng.random() / 4)
            processes = self._world.processes(service)
            if not (self.history.is_writing and any(each.is_active for each in processes)):
                continue
            if self.rng.random() < HOST_EDIT_CHANCE:
                self.change(path, "owner")
            elif not any(each.vm.pause_count for each in processes):
                self._edited.clear()
                self.change(path, service)

    def change(self, folder, writer):
        """Overwrite, extend, create or delete a file."""
        name = f"{folder}/{self.rng.choice(FILE_NAMES)}"
        file, content = real_path(self._world, self.history.home, name), dict(self.contents[folder])
        kind, line = self.rng.choice(("overwrite", "extend", "delete")), f"{writer} {next(self._numbers)}\n".encode()
        if kind == "delete" and name in content:
            file.unlink()
            del content[name]
        else:
            content[name] = content.get(name, b"") + line if kind == "extend" else line
            file.parent.mkdir(exist_ok=True)
            file.write_bytes(content[name])
            os.utime(file, ns=(round(trio.current_time() * 1e9),) * 2)
        self.contents = self.contents | {folder: content}
        self._edited.append(self.contents)
        self.history.note({folder: content})

    # --- faults ---

    def take_delay_s(self):
        delay_s, self.delay_s = self.delay_s, 0
        self._may_expire = bool(delay_s)
        return delay_s

    def note_step(self, kind):
        self._steps_left -= kind == self._awaited
        if self._steps_left < 0:
            self._is_due.set()

    async def await_step(self, kind, number):
        """Wait for a pause, or for a step of a worker in an update or a write-back."""
        self._awaited, self._steps_left, self._is_due = kind, number, trio.Event()
        await self._is_due.wait()

    # --- checks ---

    def note_expired_pause(self, process):
        self.expired_count += 1
        if not self._may_expire:
            self._world.checks.fail("paused", f"the services of {process} stayed paused until the guest's limit")

    def check_changes(self, index):
        """Call this after each step of a write-back."""
        before, fail = self.contents, self._world.checks.fail
        if index != self.history.home or (present := self.history.read_folders()) == before:
            return
        self.contents, self._edited = present, [present]
        self._world.trace("a write-back has changed the folders")
        if not self.may_go_back:
            fail("back", f"the folders went from {before} to {present} without a restore")
        if running := [str(each) for service in self.history.paths for each in self._world.processes(service)]:
            fail("start", f"a folder was written back while {running} ran")
        kept = {(PurePosixPath(path).name, data) for path, data in self.history.read_files().items() if REPLACED in path}
        for folder, content in before.items():
            for path, data in content.items() - present[folder].items():
                if (PurePosixPath(path).name, data) not in kept:
                    fail("replaced", f"{path} had {data}, which is nowhere now")

    def _check_start(self, process, **options):
        self._note_boot(process, **options)
        if (service := process.model.service) not in SERVICES:
            return
        data = {service: process.vm.rows_of(service)} if process.plugged else {}
        if folder := self.history.paths.get(service):
            data[folder] = self.history.read_folders()[folder]
            # A volume that no service mounts may or may not have gone back with the others.
            if service in self._with_volume and not (self.may_mix or self.history.could_have(data)):
                self._world.checks.fail("start", f"{process} starts with {data}, which it never had")
        self._with_volume = self._with_volume | {service} if process.plugged else self._with_volume - {service}
        self.started[service] = data
        if self.history.is_writing:
            self.history.note(data)

    def _watch_copies(self, patch):
        @asynccontextmanager
        async def capture(hypervisor, vm_id, *, since, capture=Hypervisor.capture):
            async with capture(hypervisor, vm_id, since=since) as captured:
                host, volumes = hypervisor.world, hypervisor.volumes(vm_id)
                is_comparable = mirror_name(APP) in volumes and not (self.may_go_back or self.may_mix)
                stored = {name: tuple(host.rows_on(vm_id, name)) for name in volumes}
                _CAPTURED.set((stored, list(self._edited) if is_comparable else []))
                yield captured

        @asynccontextmanager
        async def for_copy(captures, vm_id, *arguments, for_copy=Captures.for_copy):
            async with for_copy(captures, vm_id, *arguments) as captured:
                if not any(captures._context.mirrors.findings()):
                    self._check_copy(*_CAPTURED.get())
                yield captured

        patch.setattr(Hypervisor, "capture", capture)
        patch.setattr(Captures, "for_copy", for_copy)

    def _check_copy(self, stored, expected):
        rows, files = stored.get(mirror_name(APP)), {}
        tree = self.trees[rows[-1]] if rows else {}
        for folder in self.history.paths.values():
            prefix = files_path(folder_share_name(PurePosixPath(folder))).encode()
            inside = {name: each for name, each in tree.items() if name.startswith(prefix) and each.entry.is_file}
            files |= {folder + name.removeprefix(prefix).decode(): each.data for name, each in inside.items()}
        if not expected:
            return
        self.copy_count += 1
        if (contents := self.history.by_folder(files)) not in expected:
            self._world.checks.fail("copy", f"a copy has {contents}, and the folders had {expected}")
        self.history.copied_states.append({service: stored.get(f"{APP}-{service}") for service in SERVICES} | contents)
