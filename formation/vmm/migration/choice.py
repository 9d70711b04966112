"""Chooses the target of a move, and whether the guest keeps running.

Only a target's hypervisor knows whether a guest fits its CPU and its release. So the source asks the allocator's candidates in
turn, before anything is sent. A node that is too old to be asked is tried, and passed over once it has rejected the guest.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Protocol

import trio

from formation.core.codec import encode
from formation.core.errors import ConflictError
from formation.core.ids import NodeId
from formation.core.spec import NodeRecord, VmRecord
from formation.p2p.router.framing import request_on
from formation.releases import Capability
from formation.vmm.dependencies import Streams
from formation.vmm.eviction import migration_blocker, stopped_move_hint
from formation.vmm.guest.exit_reason import printable
from formation.vmm.hypervisor.hardware import Feature
from formation.vmm.hypervisor.interface import BootedVm, is_on_host
from formation.vmm.migration.wire import CHECK_PROTOCOL, GuestCheck, PlacementRef

# The target may wait for its state to catch up, and may start QEMU to list its machine types.
CHECK_TIMEOUT_S = 45.0
CLOSE_TIMEOUT_S = 1.0


class Pick(Protocol):
    """The allocator, as `Placer.pick` provides it."""

    def __call__(self, record: VmRecord, to: str, *, without: Collection[str] = (), restarts: bool = False) -> NodeRecord:
        """Return the node `to`, or the best one if that is empty. Raises `ConflictError`."""


class NoLiveTargetError(ConflictError):
    """No node can take a guest while it runs."""


async def choose_live_target(
    streams: Streams, pick: Pick, record: VmRecord, vm: BootedVm, *, to: str, rejections: Mapping[str, str]
) -> NodeRecord:
    """Return the best node on which a guest can continue.

    Args:
      to: the only node to consider; if empty, all are.
      rejections: why earlier transfers of this guest have failed, by node id.

    Raises:
      NoLiveTargetError: there is no such node.
      FormationError: a candidate or the guest's hypervisor did not respond.
    """
    assert record.placement is not None
    hint = stopped_move_hint(record.spec.name, to=to and pick(record, to).name)
    if why := live_blocker(record, vm):
        raise NoLiveTargetError(why, hint=hint)
    hold, unfit = PlacementRef(record.vm_id, *record.placement.fence), dict(rejections)
    check = encode(GuestCheck(hold, vm.capabilities.name, await vm.describe_needs()))
    while True:
        try:
            node = pick(record, to, without=unfit)
        except ConflictError as exc:
            if unfit:
                raise NoLiveTargetError(next(iter(unfit.values())), hint=hint) from exc
            raise NoLiveTargetError(exc.message, hint=exc.hint) from exc
        mismatch = await request_preflight(streams, node, CHECK_PROTOCOL, check, timeout_s=CHECK_TIMEOUT_S)
        if not mismatch:
            return node
        unfit[node.node_id] = f"{node.name} cannot take the running guest: {printable(mismatch)}"


def live_blocker(record: VmRecord, vm: BootedVm) -> str:
    """Return why a guest cannot migrate to any node; empty if that depends on the node."""
    if is_on_host(vm):
        return "it is on the host, and has no kernel of its own"
    if Feature.MIGRATE not in vm.capabilities.features:
        return f"{vm.capabilities.name} does not support live migration"
    return migration_blocker(record.spec)[0]


async def request_preflight(streams: Streams, node: NodeRecord, protocol: str, request: bytes, *, timeout_s: float) -> bytes:
    """Return the response of a node's `Preflight`, which is empty if its release has none. Raises `FormationError`."""
    if Capability.MOVE_PREFLIGHT.is_absent_from(node.version):
        return b""
    stream = await streams.open_stream(NodeId(node.node_id), protocol)
    try:
        return await request_on(stream, request, timeout_s=timeout_s)
    finally:
        with trio.CancelScope(shield=True, deadline=trio.current_time() + CLOSE_TIMEOUT_S):
            await stream.aclose()
