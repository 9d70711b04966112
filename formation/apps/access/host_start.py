"""Waits for an app that leaves its VM because it has just been allowed on the host. That takes no release."""

from __future__ import annotations

import time

from formation.apps.engine.session import AppSession
from formation.apps.planning.observed import Observed
from formation.core.errors import UnavailableError
from formation.core.model.workload.reasons import NOT_ALLOWED_ON_HOST
from formation.core.spec import VmPhase

# The services may take their time to stop, and the disks are checked.
TIMEOUT_S = 600.0
POLL_S = 0.25


def await_host_start(session: AppSession, before: Observed) -> None:
    """Return once all that ran in the VM runs again. Raises `UnavailableError`."""
    own = {name: vm for name, vm in before.vms.items() if vm.spec.app_name == session.name and vm.phase is VmPhase.RUNNING}
    if not any(NOT_ALLOWED_ON_HOST in vm.reason and vm.node_id == before.connected_node_id for vm in own.values()):
        return
    deadline_s = time.monotonic() + TIMEOUT_S
    while True:
        vms = (vm for name, vm in session.observe().vms.items() if name in own and not vm.has_completed)
        if (
            late := next((vm for vm in vms if vm.phase is not VmPhase.RUNNING or NOT_ALLOWED_ON_HOST in vm.reason), None)
        ) is None:
            return
        if time.monotonic() > deadline_s:
            message = f"{session.name} has not started on the host: {late.reason or late.phase.value}"
            raise UnavailableError(message, hint=f"formation app show {session.name}")
        time.sleep(POLL_S)
