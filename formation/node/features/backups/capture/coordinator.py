"""Runs the tasks of a backup on the nodes that have the disks."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from functools import partial
from typing import Protocol, TypeVar

import trio

from formation.backup.objects import object_id
from formation.core.errors import ConflictError, FormationError, RemoteFault, UnavailableError, error_from_code
from formation.core.ids import NodeId, is_vm_id
from formation.core.own_names import own_name
from formation.core.spec import VmRecord, VmSpec
from formation.core.spec.containers import without_containers
from formation.node.features.backups.capture.barrier import Barrier
from formation.node.features.backups.capture.link import PROTOCOL, Link
from formation.node.features.backups.capture.messages import (
    Failure,
    Offered,
    PagesWanted,
    Reached,
    Reply,
    Result,
    Task,
    decode_message,
)
from formation.node.features.backups.capture.worker import perform
from formation.node.queries.local import LocalNode
from formation.p2p.router.handlers import CallerGoneError
from formation.p2p.wire.rpc import printable
from formation.releases import Capability
from formation.vmm.copies.runner.captures import Step
from formation.vmm.copies.service import Copies
from formation.vmm.disks.sets import DiskSets
from formation.vmm.guest.freeze import FLUSH_S_MAX
from formation.vmm.hypervisor.capture import CaptureInterruptedError

T = TypeVar("T")

# Together they outlast a restart or a move of a VM.
RETRY_PAUSES_S = (1, 2, 4, 8, 15, 30, 30, 30)
# Enough for the first point of a large volume. A node that makes no call for longer is given up.
CALL_WAIT_S_MAX = 6 * 3600.0


class Destination(Protocol):
    """The target, as one task uses it."""

    async def pages(self, ids: Sequence[bytes]) -> Sequence[bytes]:
        """See `Coordinator`."""

    async def absent(self, ids: Collection[bytes]) -> set[bytes]:
        """Return those of the objects that the target lacks."""

    async def take(self, objects: Mapping[bytes, bytes], done_bytes: int, total_bytes: int) -> None:
        """See `Coordinator`."""


@dataclass(frozen=True, slots=True)
class Assignment:
    """A task, its node, and where its objects go."""

    node_id: str
    task: Task
    destination: Destination | None = None


def takes_tasks(local: LocalNode, node_id: str) -> bool:
    """Whether a node's version performs tasks."""
    node = local.state.view.node(node_id)
    return node_id == local.node_id or node is None or Capability.COMMON_CAPTURE.is_in(node.version)


def node_of(local: LocalNode, vm_id: str) -> str:
    """Return the node that has a VM's disks, or raise `ConflictError`."""
    if (claim := local.state.view.claim(vm_id)) is None:
        name = _name_of(local, vm_id)
        raise ConflictError(
            f"cannot back up {own_name(name)}: it is not placed on a node, so it has no disks", hint=f"formation vm show {name}"
        )
    return claim.node_id


def members_of(local: LocalNode, owner: str, app: str) -> list[VmRecord]:
    """Return an app's VMs."""
    return [vm for vm in local.state.view.vms() if vm.owner == owner and vm.spec.app and vm.spec.app.app == app]


async def with_retries(attempt: Callable[[], Awaitable[T]]) -> T:
    """Repeat an attempt while other operations on the VMs interrupt it."""
    for pause_s in RETRY_PAUSES_S:
        try:
            return await attempt()
        except CaptureInterruptedError:
            await trio.sleep(pause_s)
    return await attempt()


async def run_together(
    local: LocalNode, copies: Copies, disk_sets: DiskSets, assignments: Sequence[Assignment]
) -> dict[str, Result]:
    """Run tasks so that their captures show one moment. Return the results by subject, or raise the first error."""
    tasks = (each.task for each in assignments)
    barrier = Barrier(task.subject for task in tasks if task.kind in ("export", "point") and is_vm_id(task.subject))
    results: dict[str, Result] = {}
    failures: list[FormationError] = []

    async def run(assignment: Assignment) -> None:
        try:
            results[assignment.task.subject] = await _Run(local, copies, disk_sets, assignment, barrier).result()
            barrier.check_passed(assignment.task.subject)
        except CaptureInterruptedError as exc:
            # Cancelling the others would close the connection to the target, which the next attempt needs.
            barrier.interrupt(exc)
        except FormationError as exc:
            failures.append(exc)
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for assignment in assignments:
            nursery.start_soon(run, assignment)
    if failures:
        raise failures[0]
    if barrier.interruption is not None:
        raise barrier.interruption
    return results


async def flush_writers(
    local: LocalNode, copies: Copies, disk_sets: DiskSets, owner: str, app: str, permit: bytes = b""
) -> list[str]:
    """Flush the app's guests that write to a shared volume or a host folder, and return the warnings."""
    results: dict[str, Result] = {}

    async def flush(vm_id: str, node_id: str) -> None:
        if not takes_tasks(local, node_id):
            results[vm_id] = older_node_result(local, node_id)
            return
        assignment = Assignment(node_id, Task(kind="flush", owner=owner, subject=vm_id, permit=permit))
        results[vm_id] = Result(warning="could not be reached to flush its writes, so the backup may lack the last of them")
        with trio.move_on_after(2 * FLUSH_S_MAX), suppress(FormationError):
            results.update(await with_retries(partial(run_together, local, copies, disk_sets, [assignment])))

    async with trio.open_nursery() as nursery:
        for vm in without_containers(members_of(local, owner, app)):
            if vm.placement is not None and _writes_elsewhere(vm.spec):
                nursery.start_soon(flush, vm.vm_id, vm.placement.node_id)
    return list(warnings_of(local, results))


def older_node_result(local: LocalNode, node_id: str, point_number: int = 0) -> Result:
    """Return the result for a VM on a node that takes no tasks."""
    warning = f"was saved by itself and may lack its last writes, until you upgrade its node {local.node_name(node_id)}"
    return Result(warning=warning, point_number=point_number)


def warnings_of(local: LocalNode, results: Mapping[str, Result]) -> Iterator[str]:
    """Yield a sentence for each result that has a warning."""
    for vm_id, result in sorted(results.items()):
        if result.warning:
            yield f"{own_name(_name_of(local, vm_id))} {printable(result.warning)}"


def _name_of(local: LocalNode, vm_id: str) -> str:
    vm = local.state.view.vm(vm_id)
    return vm_id if vm is None else vm.spec.name


def _writes_elsewhere(spec: VmSpec) -> bool:
    return any(not share.is_read_only for share in spec.shares) or bool(spec.guest and spec.guest.shared)


class _Run:
    """Implements `Coordinator` for one task."""

    def __init__(self, local: LocalNode, copies: Copies, disk_sets: DiskSets, assignment: Assignment, barrier: Barrier) -> None:
        self._local = local
        self._copies = copies
        self._disk_sets = disk_sets
        self._assignment = assignment
        self._barrier = barrier
        self._node_id, self._task = NodeId(assignment.node_id), assignment.task
        self._node_name = local.node_name(assignment.node_id)

    async def result(self) -> Result:
        local = self._local
        if self._node_id == local.node_id:
            return await perform(local, self._copies, self._disk_sets, local.node_id, self._task, self)
        name = own_name(_name_of(local, self._task.subject))
        message = f"cannot back up {name}: its node {self._node_name} is unreachable"
        unreachable = UnavailableError(message, hint="formation node list")
        if not local.is_live_member(self._node_id):
            raise unreachable
        try:
            stream = await local.p2p.open_stream(self._node_id, PROTOCOL)
        except UnavailableError as exc:
            raise unreachable from exc
        try:
            async with aclosing(stream):
                link = Link(stream)
                return await link.run(partial(self._serve_calls, link))
        except (CallerGoneError, trio.TooSlowError) as exc:
            raise unreachable from exc

    async def await_others(self, step: Step) -> None:
        await self._barrier.reach(self._task.subject, step)

    async def pages(self, ids: Sequence[bytes]) -> Sequence[bytes]:
        return await self._destination().pages(ids)

    async def take(self, objects: Mapping[bytes, bytes], done_bytes: int, total_bytes: int) -> None:
        await self._destination().take(objects, done_bytes, total_bytes)

    async def _serve_calls(self, link: Link) -> Result:
        await link.send(self._task)
        while True:
            with trio.fail_after(CALL_WAIT_S_MAX):
                message = decode_message(await link.receive())
            reply = Reply()
            match message:
                case Result():
                    return message
                case Failure(is_interruption=True):
                    raise CaptureInterruptedError(printable(message.message))
                case Failure():
                    raise error_from_code(message.code, printable(message.message), printable(message.hint))
                case Reached():
                    await self.await_others(message.step)
                case PagesWanted():
                    reply = Reply(tuple(await self.pages(message.ids)))
                case Offered():
                    await self.take(await self._pull(message.ids), message.done_bytes, message.total_bytes)
            await link.send(reply)

    async def _pull(self, ids: Sequence[bytes]) -> dict[bytes, bytes]:
        """Read the offered objects that the target lacks."""
        absent, objects = await self._destination().absent(ids), dict[bytes, bytes]()

        async def receive(wanted: bytes, data: bytes) -> None:
            if object_id(data) != wanted:
                raise RemoteFault(f"node {self._node_name} sent damaged data")
            objects[wanted] = data

        if wanted := [each for each in ids if each in absent]:
            await self._copies.transfer.read(self._node_id, self._task.set_id, wanted, receive)
        return objects

    def _destination(self) -> Destination:
        if self._assignment.destination is None:
            raise RemoteFault(f"node {self._node_name} sent data that was not requested")
        return self._assignment.destination
