"""Copies a running guest's disks and memory; shared by snapshots and migration.

A mirror job copies each disk and then follows its writes. Once all are in sync, memory is sent iteratively until the remainder
takes `STANDSTILL_MS`. The guest is then paused, the mirrors are completed so that the disks match that instant, and the
remaining memory is sent. The guest stays paused until `let_run`. Disk bandwidth limits do not slow the copy.

`end_transfer` queries QEMU to clean up after a failure, a cancellation or a node crash.

An emulated (TCG) guest is paused for the whole memory transfer, because QEMU 7.2 occasionally misses its writes. In a dozen
migrations on a busy host, one guest crashed on a stale stack.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

import structlog
import trio

from formation.backup.source import BLOCK_SIZE_BYTES
from formation.core.errors import HostError
from formation.vmm.hypervisor.qemu.arguments import disk_id
from formation.vmm.hypervisor.qemu.qmp_connection import MIGRATION, QmpConnection

log = structlog.get_logger(__name__)

# Target downtime for the last round of memory, unless the guest dirties it faster.
STANDSTILL_MS = 50
# Effectively unlimited. Some QEMU versions treat 0 as a limit.
_BYTES_PER_S_MAX = 1 << 40
# QEMU cancels a job or a migration within milliseconds once its peers are gone.
UNDO_DEADLINE_S = 10.0

MEMORY_FD = "memory"
"""QEMU's name for the descriptor of a snapshot's memory file."""
_COPY_PREFIX = "copy-"
_ENDED = ("completed", "failed", "cancelled")


async def transfer(
    qmp: QmpConnection,
    targets: Mapping[str, Mapping[str, Any]],
    memory_uri: str,
    *,
    is_answered: bool,
    is_emulated: bool,
    on_standstill: Callable[[], None],
    is_in_blocks: bool = False,
) -> None:
    """Copy disks and memory, and leave the guest paused. After a `HostError` the caller must call `end_transfer`.

    Args:
      targets: disk name -> destination, in the format of `blockdev-add`.
      memory_uri: the destination for `migrate`.
      is_answered: the receiver confirms completion; False for a file.
      is_emulated: pause the guest for the whole memory transfer.
      on_standstill: called when the guest is paused.
      is_in_blocks: copy whole blocks of `BLOCK_SIZE_BYTES`, so that the destination can compare them.
    """
    for name, target in targets.items():
        copy = _COPY_PREFIX + name
        await qmp.execute("blockdev-add", {**target, "node-name": copy})
        qmp.expect_status(copy)
        job = {"job-id": copy, "device": disk_id(name), "target": copy, "sync": "full", "copy-mode": "write-blocking"}
        await qmp.execute("blockdev-mirror", {**job, "granularity": BLOCK_SIZE_BYTES} if is_in_blocks else job)
    for name in targets:
        if await qmp.wait_status(_COPY_PREFIX + name, "ready", "null") == "null":
            raise HostError(f"disk {name} could not be copied", hint="see the node's log")
    if is_emulated:
        on_standstill()
        await qmp.execute("stop")
    await _begin(qmp, memory_uri, is_answered=is_answered)
    if await qmp.wait_status(MIGRATION, "pre-switchover", *_ENDED) != "pre-switchover":
        raise await _failure(qmp, is_answered=is_answered)
    if not is_emulated:
        on_standstill()
    for name in targets:
        # Cancelling a mirror that is in sync completes it.
        await qmp.execute("block-job-cancel", {"device": _COPY_PREFIX + name})
    for name in targets:
        await qmp.wait_status(_COPY_PREFIX + name, "null")
        await qmp.execute("blockdev-del", {"node-name": _COPY_PREFIX + name})
    await qmp.execute("migrate-continue", {"state": "pre-switchover"})
    if await qmp.wait_status(MIGRATION, *_ENDED) != "completed":
        raise await _failure(qmp, is_answered=is_answered)


async def end_transfer(qmp: QmpConnection) -> None:
    """Clean up any unfinished transfer; the guest may stay paused. Raises `HostError` if QEMU does not comply."""
    with trio.move_on_after(UNDO_DEADLINE_S):
        qmp.expect_status(MIGRATION)
        await qmp.execute("migrate_cancel")
        if (await qmp.execute("query-migrate")).get("status", "completed") not in _ENDED:
            with suppress(HostError):
                # If cancelled just as it pauses before the switchover, QEMU waits forever for this command, with the guest
                # paused (migration_maybe_pause in migration.c). An error means that the migration has ended.
                await qmp.execute("migrate-continue", {"state": "cancelling"})
            await qmp.wait_status(MIGRATION, *_ENDED)
        for job in await qmp.execute("query-jobs"):
            if job["id"].startswith(_COPY_PREFIX):
                await _end_job(qmp, job["id"])
        for node in await qmp.execute("query-named-block-nodes", {"flat": True}):
            if node["node-name"].startswith(_COPY_PREFIX):
                await qmp.execute("blockdev-del", {"node-name": node["node-name"]})
        with suppress(HostError):
            # The descriptor exists only if a snapshot failed before its memory transfer began.
            await qmp.execute("closefd", {"fdname": MEMORY_FD})
        await close_fdsets(qmp)
        return
    raise HostError("QEMU did not cancel the transfer in time", hint="see the node's log")


async def close_fdsets(qmp: QmpConnection) -> None:
    """Make QEMU close the descriptors that it got by `add-fd`. Raises `HostError`."""
    for files in await qmp.execute("query-fdsets"):
        await qmp.execute("remove-fd", {"fdset-id": files["fdset-id"]})


async def _begin(qmp: QmpConnection, uri: str, *, is_answered: bool) -> None:
    wanted = {"events": True, "pause-before-switchover": True, "auto-converge": True, "return-path": is_answered}
    states = [{"capability": name, "state": state} for name, state in wanted.items()]
    await qmp.execute("migrate-set-capabilities", {"capabilities": states})
    await qmp.execute("migrate-set-parameters", {"max-bandwidth": _BYTES_PER_S_MAX, "downtime-limit": STANDSTILL_MS})
    qmp.expect_status(MIGRATION)
    await qmp.execute("migrate", {"uri": uri})


async def _end_job(qmp: QmpConnection, job: str) -> None:
    qmp.expect_status(job)
    try:
        await qmp.execute("block-job-cancel", {"device": job, "force": True})
        await qmp.wait_status(job, "null")
    except HostError as exc:
        # The job had already ended, or ends with the error that caused this cleanup.
        log.debug("qemu.job_ended", job=job, error=exc.message)


async def _failure(qmp: QmpConnection, *, is_answered: bool) -> HostError:
    response = await qmp.execute("query-migrate")
    why = str(response.get("error-desc") or response.get("status") or "unknown error")
    # A receiving QEMU that rejects the stream does not say why.
    where = " (if the target's QEMU rejected it, that node's log has the cause)" if is_answered else ""
    return HostError(
        f"cannot transfer the guest's memory: {why[:200]}{where}", hint="the VM keeps running on this node; see the node's log"
    )
