"""The guest of an app VM with a mirror: `agent volumes tree` on a file system in memory, and the script that pauses services.

A simulated disk holds only rows. So each content of a mirror gets a negative row, which stands for it on disks and in points.
"""

import stat
from typing import NamedTuple

import trio
from msgspec.structs import replace

from formation.core.trees.entries import DEFAULT_DIRECTORY, Entry, outermost, parent_of
from formation.core.trees.wire import Decoder, Op, encode
from formation.pack.guest import AGENT_PROGRAM
from formation.vmm.disks.mirrors.guest_programs import PAUSE_PROGRAM, PAUSE_S_MAX, PAUSED
from tests.sim.backups.guests import CachingProcess

MIRROR_WRITER = "mirror"


class File(NamedTuple):
    entry: Entry
    data: bytes = b""

    def describe(self, name=b""):
        return encode(Op.ENTRY, name, entry=self.entry, size=len(self.data))


class TreeProgram:
    """Carries out requests on a dictionary of `File` by name. It has no links and no attributes."""

    def __init__(self):
        self._open_name = b""

    def respond(self, tree, request):
        name = b"" if request.name == b"." else request.name
        found = tree.get(name)
        match request.op:
            case Op.STAT if found:
                yield found.describe()
            case Op.LIST:
                yield from (tree[each].describe(each.rpartition(b"/")[2]) for each in sorted(tree) if parent_of(each) == name)
            case Op.READ if found:
                yield found.describe()
                yield encode(Op.BLOCK, data=found.data, size=0)
        yield encode(Op.END)

    def change(self, tree, request):
        name, size_bytes = request.name, request.entry.size_bytes
        if request.op in (Op.BLOCK, Op.CLOSE):
            name = self._open_name
        found = tree.get(name, File(Entry(stat.S_IFREG | 0o600)))
        assert request.op is Op.REMOVE or parent_of(name) in (b"", *tree), f"{name} has no directory"
        match request.op:
            case Op.OPEN | Op.CLOSE:
                self._open_name, tree[name] = name, found._replace(data=found.data[:size_bytes].ljust(size_bytes, b"\0"))
            case Op.BLOCK:
                before, after = found.data[:size_bytes].ljust(size_bytes, b"\0"), found.data[size_bytes + len(request.data) :]
                tree[name] = found._replace(data=before + request.data + after)
            case Op.MAKE:
                assert request.entry.is_directory
                tree.setdefault(name, File(replace(DEFAULT_DIRECTORY, mode=request.entry.mode)))
            case Op.SET:
                tree[name] = tree[name]._replace(entry=request.entry)
            case Op.REMOVE:
                for each in [each for each in tree if outermost(each, (name,)) is not None]:
                    del tree[each]
            case _:
                raise AssertionError(f"{request.op!r} is not modelled")


class MirrorProcess(CachingProcess):
    """Changes to the mirror are cached like all other writes."""

    def __init__(self, hypervisor, request, folders):
        self._folders, self._cached_trees, self.pause_count = folders, {}, 0
        super().__init__(hypervisor, request, folders.history)

    @property
    def holds_writes(self):
        return self.is_frozen or bool(self.pause_count)

    def stored_tree(self, volume):
        rows = self._world.rows_on(self.vm_id, volume)
        return self._folders.trees[rows[-1]] if rows else {}

    def _add_programs(self, programs):
        super()._add_programs(programs)
        self._agent_program, programs[AGENT_PROGRAM] = programs[AGENT_PROGRAM], self._run_agent

    async def _run_agent(self, run):
        if run.program.arguments[1:3] != ("volumes", "tree"):
            return await self._agent_program(run)
        volume, access = run.program.arguments[3].rpartition("/")[2], run.program.arguments[4]
        decoder, program = Decoder(), TreeProgram()
        while chunk := await run.read():
            for request in decoder.feed(chunk):
                if volume not in self.plugged:
                    return 1
                tree = self._cached_trees.get(volume, self.stored_tree(volume))
                if request.op in (Op.STAT, Op.LIST, Op.READ):
                    await run.write(b"".join(program.respond(tree, request)))
                elif request.op is Op.END:
                    await run.write(encode(Op.END))
                elif request.op is Op.SYNC:
                    self._store_trees()
                else:
                    assert access == "write"
                    program.change(self._cached_trees.setdefault(volume, dict(tree)), request)
        return 0

    async def _run_script(self, run):
        if run.program.arguments[: len(PAUSE_PROGRAM)] != PAUSE_PROGRAM:
            return await super()._run_script(run)
        self.pause_count += 1
        try:
            self._folders.note_step("pause")
            await run.write(PAUSED)
            with trio.move_on_after(PAUSE_S_MAX):
                return 0 if await run.read() else 1
            self._folders.note_expired_pause(self)
            return 1
        finally:
            self.pause_count -= 1

    def _write_back(self):
        super()._write_back()
        self._store_trees()

    def _store_trees(self):
        for volume, tree in self._cached_trees.items():
            if volume in self.plugged and not self.has_ended:
                row = -len(self._folders.trees) - 1
                self._folders.trees[row], self._history.writers[row] = tree, MIRROR_WRITER
                self._world.drop_rows(self.vm_id, volume)
                self._world.volume_of[row] = volume
                self.rows.append(row)
        self._cached_trees.clear()
