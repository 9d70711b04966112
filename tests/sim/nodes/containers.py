"""Modelled services in an app VM. To the world and its checks, a container looks like the process of a VM."""

import math
from collections import UserDict

import msgspec

from formation.core.model.guest_exec import Frame, Kind
from formation.core.model.workload.guest import EXPORTS_DIRECTORY
from formation.testing.containers import FakeContainer
from formation.vmm.containers.note import parse_note
from tests.sim.nodes.guest import Guest


class _Programs(UserDict):
    """Has the model answer every program."""

    def __init__(self, model):
        super().__init__()
        self._model = model

    def get(self, name):
        return self.data.get(name, self._run)

    async def _run(self, run):
        status, output = self._model.run(run.program.arguments)
        await run.write(output)
        return status


class Container(FakeContainer):
    runs_until_s = math.inf

    def __init__(self, vm, memory, owner):
        super().__init__(memory, owner)
        self.vm, self.cluster, self.index, note = vm, vm.cluster, vm.index, parse_note(memory.note)
        self.generation, self.recipe, self.run = note.generation, note.recipe, note.run
        self.model = msgspec.json.decode(memory.content, type=Guest) if memory.content else Guest.of_files(memory.files)
        self.model.clone = self.cluster.clone_of(self.index, self.vm_id) or self.model.clone
        self.programs = _Programs(self.model)
        sources = (path.rpartition("/") for path in memory.files["container/sources"].decode().split("\0"))
        self.volumes = [name for directory, _, name in sources if directory == EXPORTS_DIRECTORY]

    def __str__(self):
        return f"{self.cluster.name_of(self.vm_id)} on n{self.index}"

    @property
    def is_paused(self):
        return self.vm.is_paused or self.memory.is_frozen

    @property
    def is_active(self):
        return self.vm.is_active and not (self.has_ended or self.is_paused)

    @property
    def plugged(self):
        return [name for name in self.volumes if name in self.vm.plugged]

    @property
    def rows(self):
        host = self.cluster.worlds[self.index]
        return list(dict.fromkeys(row for name in self.plugged for row in host.rows_on(self.vm.vm_id, name)))

    def write(self, row):
        if self.plugged:
            self.cluster.worlds[self.index].volume_of[row] = self.plugged[0]
            self.vm.rows.append(row)

    def tell(self, message):
        self.send(Frame(Kind.WORD, message.encode()))

    def begin(self):
        self.cluster.trace(f"{self} starts version {self.model.env.get('VERSION')} with {len(self.rows)} rows")
        self.cluster.checks.note_boot(self, has_volume=bool(set(self.plugged) - self.vm.created_volumes) or bool(self.rows))

    def save(self):
        return msgspec.structs.replace(self.memory, content=msgspec.json.encode(self.model).decode())

    def greeting(self):
        return self.model.greeting()

    def end(self):
        if not self.has_ended:
            self.cluster.trace(f"{self} ends")
            self.cluster.checks.note_container_stop(self)
        super().end()
