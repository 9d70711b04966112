"""Waits for a VM, and reads the end of its log if it has failed."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING

from formation.api.vms import GET_VM, ShownVm
from formation.client.polling import POLL_INTERVAL_S, SHORT_INTERVAL_S, poll
from formation.client.vms.condition import STARTING_PHASES, has_reached, is_change_applied, is_failing, label_of, shown_phase
from formation.core.errors import QuorumError
from formation.core.own_names import own_name
from formation.core.units import format_duration

if TYPE_CHECKING:
    from formation.client.node import Client

# Half a screen, which leaves the steps before an error in view.
LOG_LINE_COUNT = 20
_LOG_LINE_LENGTH_MAX = 500
_LOG_SIZE_MAX_BYTES = 64 * 1024
# In these phases no node can apply a change. It takes effect when the VM next starts or resumes.
_UNATTENDED_PHASES = ("pending", "placing", "paused", "unknown")

OnTick = Callable[[ShownVm], object]


def watch_vm(api: Client, vm_id: str, *, timeout_s: float = math.inf, interval_s: float = POLL_INTERVAL_S) -> Iterator[ShownVm]:
    """Yield a VM's record until the timeout, as `poll` does. Raises NotFoundError once the VM is deleted."""
    return poll(partial(api.fetch, GET_VM, vm_id), timeout_s=timeout_s, interval_s=interval_s)


def await_vm(
    api: Client,
    vm_id: str,
    is_done: Callable[[ShownVm], bool],
    *,
    what: str,
    timeout_s: float,
    on_tick: OnTick | None = None,
    interval_s: float = POLL_INTERVAL_S,
) -> ShownVm:
    """Return a VM's record once `is_done` holds for it. `on_tick` gets each earlier one.

    Raises:
      QuorumError: the timeout expired. `what` then follows the VM's name, as in "has not started".
    """
    for vm in watch_vm(api, vm_id, timeout_s=timeout_s, interval_s=interval_s):
        if is_done(vm):
            return vm
        if on_tick is not None:
            on_tick(vm)
    raise late_error(vm, what, timeout_s)


def late_error(vm: ShownVm, what: str, timeout_s: float) -> QuorumError:
    """Build the error for a wait that has timed out."""
    state = ": ".join(filter(None, (shown_phase(vm), vm["reason"])))
    is_settled = vm["phase"] == vm["spec"]["desired"] and is_change_applied(vm)
    return QuorumError(
        f"{own_name(label_of(vm))} {what} after {format_duration(timeout_s)}; it is {state}",
        hint=f"{'' if is_settled else 'the cluster keeps trying: '}formation vm show {label_of(vm)}",
    )


def await_phase(api: Client, vm_id: str, phase: str, *, timeout_s: float) -> ShownVm:
    """Wait until a VM is in a phase. Raises as `has_reached` and `await_vm`."""
    return await_vm(api, vm_id, partial(has_reached, phase=phase), what=f"is not {phase}", timeout_s=timeout_s)


def await_change(api: Client, vm_id: str, *, timeout_s: float) -> ShownVm:
    """Return a VM once its node has processed the newest change, or at once if no node can."""

    def is_done(vm: ShownVm) -> bool:
        return is_change_applied(vm) or vm["phase"] in _UNATTENDED_PHASES

    return await_vm(api, vm_id, is_done, what="has not applied the change", timeout_s=timeout_s, interval_s=SHORT_INTERVAL_S)


def await_restart(api: Client, vm_id: str, *, timeout_s: float) -> ShownVm:
    """Return a VM once it is no longer starting or its service is failing, or else as it is at the timeout."""
    for vm in watch_vm(api, vm_id, timeout_s=timeout_s):
        if vm["phase"] not in STARTING_PHASES or is_failing(vm["phase"], vm["reason"]):
            break
    return vm


def read_log_tail(api: Client, vm_id: str, *, permit: bytes, timeout_s: float) -> str:
    """Return the end of a VM's log, which is untrusted text. Raises FormationError if it cannot be read."""
    data = b""
    for chunk in api.stream(f"/v1/vms/{vm_id}/logs", {"tail": str(LOG_LINE_COUNT)}, permit=permit, timeout_s=timeout_s):
        data = (data + chunk)[-_LOG_SIZE_MAX_BYTES:]
    return data.decode(errors="replace")


def last_lines(log: str) -> list[str]:
    """Return the lines of a log that an error message shows."""
    return [line.rstrip()[:_LOG_LINE_LENGTH_MAX] for line in log.split("\n") if line.strip()][-LOG_LINE_COUNT:]
