"""The finding of `doctor` about the guests' kernel. It downloads nothing."""

from __future__ import annotations

from collections.abc import Sequence

import trio

from formation.core.clock import NS_PER_S
from formation.core.model.images.kernel import KernelBuild
from formation.core.own_names import own_name
from formation.core.spec.containers import without_containers
from formation.core.units import format_names
from formation.node.features.images.kernels import (
    UNCHECKED_DAYS_MAX,
    UPDATE_COMMAND,
    BootKernel,
    architectures_in_use,
    boot_kernel,
)
from formation.node.observability.doctor import Finding, Mark, ok
from formation.node.queries.local import LocalNode
from formation.pack.kernel.store import KernelStore
from formation.vmm.devices.kernels import GuestKernels
from formation.vmm.service.use import Uses

# Debian has never taken this long between two kernels of a supported release.
AGE_DAYS_MAX = 180
_NAMED_COUNT_MAX = 20


async def kernel_findings(
    local: LocalNode, uses: Uses, guest_kernels: GuestKernels, kernel_store: KernelStore, *, runs_vms: bool
) -> dict[str, Finding]:
    """Assess the kernel of each architecture that this node boots, and the guests of all nodes."""
    found = {}
    for architecture in architectures_in_use(local, guest_kernels) if runs_vms else ():
        name = "guest kernel" if architecture is local.settings.architecture else f"{architecture} guest kernel"
        update = kernel_store.newest(architecture.name)
        if update is not None and not await trio.to_thread.run_sync(kernel_store.is_intact, update):
            text = f"the files of kernel {update.kernel.version} are damaged, so VMs boot an older one"
            found[name] = Finding(Mark.WARN, text, fix=UPDATE_COMMAND)
        else:
            kernel = boot_kernel(
                local,
                guest_kernels,
                kernel_store,
                architecture,
                await trio.to_thread.run_sync(kernel_store.built_in, architecture),
            )
            found[name] = age_finding(kernel, now_s=local.clock.now_ns() / NS_PER_S)
    return found | _guests(local, uses, kernel_store)


def age_finding(found: BootKernel | None, *, now_s: float) -> Finding:
    """Assess the kernel that new boots get."""
    if found is None:
        return Finding(Mark.SKIP, "not tested: this node has not built an image or booted a VM yet")
    age_days, unchecked_days = found.age_days(now_s), found.unchecked_days(now_s)
    checked = "never checked for updates" if found.checked_s is None else f"checked for updates {_ago(unchecked_days)}"
    text = f"VMs boot {found.kernel.version} ({found.kernel.release}), built {_ago(age_days)}, {checked}"
    if unchecked_days > UNCHECKED_DAYS_MAX:
        return Finding(Mark.WARN, f"{text}; the limit is {UNCHECKED_DAYS_MAX} days", fix=UPDATE_COMMAND)
    if age_days > AGE_DAYS_MAX:
        fix = "check that node.debian_mirror is up to date; if Debian 12 is no longer supported, upgrade Formation"
        return Finding(Mark.WARN, f"{text}; the mirror has had no newer one for over {AGE_DAYS_MAX} days", fix=fix)
    return ok(text)


def _ago(days: int) -> str:
    return {0: "today", 1: "1 day ago"}.get(days, f"{days} days ago")


def _guests(local: LocalNode, uses: Uses, kernel_store: KernelStore) -> dict[str, Finding]:
    """There is no finding until a guest's kernel is known."""
    older: list[tuple[str, KernelBuild]] = []
    count, is_any_node_behind = 0, False
    for vm in without_containers(local.household_vms()):
        kernel, pending = uses.kernels_of(vm)
        # Each run of a job is a new boot.
        if kernel is None or vm.spec.job is not None:
            continue
        count, update = count + 1, kernel_store.newest(kernel.architecture)
        is_node_behind = update is not None and update.kernel.order > (pending or kernel).order
        is_any_node_behind |= is_node_behind
        if pending or is_node_behind:
            older.append((vm.spec.name, kernel))
    if older:
        return {"running kernels": _older_finding(older, is_any_node_behind=is_any_node_behind)}
    return {"running kernels": ok(f"{count} known, and no restart would bring a newer one")} if count else {}


def _older_finding(vms: Sequence[tuple[str, KernelBuild]], *, is_any_node_behind: bool) -> Finding:
    names = format_names((f"{own_name(name)} ({kernel.version})" for name, kernel in vms), count_max=_NAMED_COUNT_MAX)
    restart = f"formation vm restart {' '.join(name for name, _ in vms[:_NAMED_COUNT_MAX])}"
    fix = f"{UPDATE_COMMAND}, then {restart}" if is_any_node_behind else restart
    return Finding(Mark.WARN, f"these VMs still run an older kernel: {names}", fix=fix)
