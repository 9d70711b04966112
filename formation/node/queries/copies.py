"""Decides how well a VM's data is copied. `ps`, `vm show`, `top`, the dashboard, `doctor` and the metrics all use this. Pure.

A *good copy* is a point that could boot without the node that has the VM's disks: other reachable nodes have it and its image.
It is current only with recent evidence: either it was taken within two intervals, or the runner keeps confirming that the disks
have not changed since.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from formation.core.model.copies import RESTORING, STRETCHED, BackupSet, CopyState, CopySummary, Point
from formation.core.spec import VmRecord
from formation.core.spec.mirrors import recover_command

# A copy is late after this many intervals, as in `CopyStatus.behind_since_ms`.
LATE_INTERVAL_COUNT = 2
# Between the runner's clock and this node's.
CLOCK_SKEW_MS_MAX = 2_000


def summarise_copies(
    vm: VmRecord,
    backups: BackupSet | None,
    *,
    runner: str,
    has_other_node: bool,
    is_live: Callable[[str], bool],
    providers_of: Callable[[str], Iterable[str]],
    name_of: Callable[[str], str],
    now_ms: int,
    is_confirmed: bool,
    has_quorum: bool,
) -> CopySummary:
    """Summarise a VM's copies.

    Args:
      runner: the id of the node that has the VM's disks; empty if there is none.
      is_live: whether a node is a reachable member.
      providers_of: returns the nodes that store an image.
      is_confirmed: the runner has just reported that the disks equalled a copy within two intervals.
    """
    status, points = vm.status.copy, () if backups is None else backups.points
    # Points after the head belong to disks that the owner has given up.
    head = backups.head.number if backups and backups.head and backups.head.set_id == backups.set_id else 0
    elsewhere = [point for point in points if point.number <= head and point.holders != (runner,)]
    held = [point for point in elsewhere if _others(point.holders, runner, is_live)]

    def sole_image(point: Point) -> str:
        images = backups.images_of(point) if backups else ()
        return next((each for each in images if not _others(providers_of(each), runner, is_live)), "")

    good = next((point for point in reversed(held) if not sole_image(point)), None)
    holders = () if good is None else _others(good.holders, runner, is_live)
    away = sorted(name_of(node) for point in elsewhere[-1:] for node in point.holders if node != runner and not is_live(node))
    is_runner_away = bool(runner) and not is_live(runner)

    name, policy, behind_since_ms = vm.spec.name, vm.spec.copies, 0
    cause = status.problem or (f"{', '.join(away)} cannot be reached" if away else "")
    fix = (
        f"bring {away[0]} back, or add a node"
        if away
        else f"add a node, make space on one, or formation vm update {name} --copies COUNT"
    )
    if cause == STRETCHED:
        fix = f"check whether {name_of(runner)} or its disk is too busy, or formation vm update {name} --copy-every DURATION"
    if held and held[-1] is not good:
        cause = cause or "no other node has its image yet"
        fix = f"wait for the transfer, or run on another node: formation image pull {sole_image(held[-1])[:19]}"
    if is_runner_away:
        cause = f"its node {name_of(runner)} cannot be reached"
        fix = f"bring {name_of(runner)} back" + (f", or run {recover_command(vm.spec)}" if held else "")

    if status.is_restore_stuck and not is_runner_away:
        state, cause = CopyState.MISSING, status.problem
        fix = f"if that cannot be fixed, give up the new writes: formation backup restore {name} POINT"
        if vm.spec.clone_of:
            fix = "if that cannot be fixed, remove the clone"
    elif not (vm.spec.volumes and not vm.spec.clone_of if policy is None else policy.count):
        state, cause, fix = CopyState.OFF, "", ""
    elif not has_other_node:
        state, cause = CopyState.ALONE, "the cluster has no other node"
        fix = f"add a node with formation cluster invite, or accept it: formation vm update {name} --copies 0"
        if vm.spec.app is not None:
            fix = f"keep backups elsewhere (formation backup target list); for a copy, {fix}"
    elif policy is None:
        state, cause = CopyState.UNSET, "copies were never turned on"
        fix = f"formation vm update {name} --copies 1, or accept it with --copies 0"
    elif status.activity == RESTORING and not is_runner_away and not _follows_writes(vm, good, head):
        state, cause, fix = CopyState.STARTING, "new writes are copied at the latest once its disks have been restored", ""
    elif good is None:
        if not head and (not runner or (vm.status.has is None and not status.activity)):
            state, cause, fix = CopyState.EMPTY, "the VM has no disks yet", ""
        elif not is_runner_away and held and not away:
            state, fix = CopyState.STARTING, ""
        elif not is_runner_away and not elsewhere and (status.activity or not (status.problem or status.behind_since_ms)):
            state, cause, fix = CopyState.STARTING, status.problem or "the first copy is not complete yet", ""
        else:
            state, cause = CopyState.MISSING, cause or "no other node has a complete copy"
    else:
        # A time in the future comes from a wrong clock, and proves nothing.
        is_old = not -CLOCK_SKEW_MS_MAX <= now_ms - good.taken_ms <= LATE_INTERVAL_COUNT * policy.every_s * 1000
        if is_old and (good.number != head or is_runner_away):
            state, behind_since_ms = CopyState.LATE, good.taken_ms
            cause = cause or "no other node has the newest point"
        elif is_old and status.behind_since_ms:
            state, behind_since_ms = CopyState.LATE, max(status.behind_since_ms, good.taken_ms)
            if not cause:
                cause = "copying does not keep up with the VM's writes"
                fix = f"raise the nodes' bandwidth limit, or formation vm update {name} --copy-every DURATION"
        elif is_old and not (is_confirmed and has_quorum):
            # Without a quorum, this node may not know the point that the runner means.
            state, behind_since_ms = CopyState.LATE, min(good.taken_ms, now_ms)
            if not has_quorum:
                cause, fix = "the cluster has no quorum", "formation status shows which voters are missing"
            elif not cause:
                cause = f"its node {name_of(runner)} has not compared it with the disks recently"
                fix = f"if this lasts, run formation doctor on {name_of(runner)}"
        elif len(holders) < policy.count or status.problem:
            state, cause = CopyState.DEGRADED, cause or f"{len(holders)} of {policy.count} copies are complete"
        else:
            state, cause, fix = CopyState.CURRENT, "", ""
    return CopySummary(
        state=state,
        cause=cause,
        fix=fix,
        point=0 if good is None else good.number,
        taken_ms=0 if good is None else good.taken_ms,
        holders=tuple(sorted(map(name_of, holders))),
        behind_since_ms=behind_since_ms,
        activity="" if is_runner_away else status.activity,
        done_bytes=max(0, min(status.done_bytes, status.total_bytes)),
        total_bytes=max(0, status.total_bytes),
        point_count=len(points),
        named_count=sum(bool(point.name) for point in points),
    )


def _follows_writes(vm: VmRecord, good: Point | None, head: int) -> bool:
    """Whether a VM that has started early is being copied. The point from which it started lacks its guest's writes."""
    is_own = good is not None and vm.placement is not None and (good.number, good.fence) == (head, vm.placement.fence)
    return is_own and not vm.status.copy.behind_since_ms


def _others(nodes: Iterable[str], runner: str, is_live: Callable[[str], bool]) -> tuple[str, ...]:
    return tuple(node_id for node_id in nodes if node_id != runner and is_live(node_id))
