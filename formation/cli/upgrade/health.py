"""Judges a restarted node by what worked before the restart, so that an old problem does not fail an upgrade."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace

from formation.api.host import RUN_DOCTOR
from formation.api.node import GET_STATUS
from formation.api.vms import LIST_VMS, ShownVm
from formation.cli.framework.context import Cli
from formation.cli.service.runner import Runner
from formation.core.errors import FormationError
from formation.core.own_names import own_name
from formation.core.units import format_duration

STABLE_S = 30.0
"""The node's tasks and its guests' health checks need time to fail."""
_POLL_S = 1.0
_CONNECT_TIMEOUT_S = 2.0
# A range has up to 1,024 ports, which all take the same path.
_PORT_COUNT_MAX = 8
_NAMED_COUNT_MAX = 5
_TASKS = "tasks"


@dataclass(frozen=True, slots=True, kw_only=True)
class Health:
    """A node at one moment. The default stands for a node that did not respond."""

    version: str = ""
    uptime_s: float = 0.0
    has_quorum: bool = False
    serving: frozenset[str] = frozenset()
    """The ids of its VMs that are running and healthy."""
    measured: frozenset[str] = frozenset()
    """Those whose use it measures. The replicated state goes on showing a VM that the node cannot adopt as running."""
    unmeasured: Mapping[str, str] = field(default_factory=dict)
    wanted: Mapping[str, str] = field(default_factory=dict)
    """The cluster's VMs that should run, each as a sentence about its state."""
    open_ports: frozenset[tuple[str, int]] = frozenset()
    """Each is a VM's id, and its TCP port in the guest."""
    closed_ports: Mapping[tuple[str, int], str] = field(default_factory=dict)
    failures: Mapping[str, str] = field(default_factory=dict)
    """The failed checks of `doctor`, and the failed tasks, by name; empty unless `examine` has added them."""


def observe(cli: Cli) -> Health:
    """Ask the node, and connect to its VMs' ports. Raises FormationError."""
    client = replace(cli).own_client
    try:
        status, vms = client.fetch(GET_STATUS), client.fetch(LIST_VMS)
    finally:
        client.close()
    wanted = [vm for vm in vms if _should_run(vm)]
    own = [vm for vm in wanted if vm["placement"] and vm["placement"]["node_id"] == status["node"]["id"]]
    awake = [vm for vm in own if _is_serving(vm) and not vm["status"].get("is_asleep")]
    ports = {key: endpoint for vm in own for key, endpoint in _tcp_ports(vm).items()}
    open_ports = frozenset(key for key, endpoint in ports.items() if _accepts(*endpoint[:2]))
    return Health(
        version=status["node"]["version"],
        uptime_s=status["node"]["uptime_s"],
        has_quorum=status["state"]["has_quorum"] and status["state"].get("is_level", True),
        serving=frozenset(vm["vm_id"] for vm in own if _is_serving(vm)),
        measured=frozenset(vm["vm_id"] for vm in awake if vm.get("use")),
        unmeasured={
            vm["vm_id"]: f"the node has no contact with {own_name(vm['spec']['name'])}"
            for vm in awake
            if not vm.get("use", True)
        },
        wanted={vm["vm_id"]: _describe(vm) for vm in wanted if vm in own or not _is_serving(vm)},
        open_ports=open_ports,
        closed_ports={
            key: f"port {port} of {name} is closed" for key, (_, port, name) in ports.items() if key not in open_ports
        },
    )


def examine(cli: Cli, observed: Health) -> Health:
    """Add the result of `doctor`, which starts programs and tests the network. Raises FormationError."""
    client = replace(cli).own_client
    try:
        findings = client.fetch(RUN_DOCTOR)
    finally:
        client.close()
    failures = {each["name"]: each["text"] for each in findings if each["mark"] == "fail" or each["name"] == _TASKS}
    return replace(observed, failures=failures)


def baseline(cli: Cli) -> Health:
    """Return the whole health of a node that may be down before its upgrade."""
    with suppress(FormationError):
        return examine(cli, observe(cli))
    return Health()


def regressions(before: Health, after: Health) -> list[str]:
    """Return what no longer works. A VM that has been stopped or deleted since, or that runs elsewhere, does not count."""
    found = ["the node has no quorum, or has not caught up"] if before.has_quorum and not after.has_quorum else []
    found += [text for vm_id, text in after.wanted.items() if vm_id in before.serving - after.serving]
    found += [text for vm_id, text in after.unmeasured.items() if vm_id in before.measured]
    found += [text for key, text in after.closed_ports.items() if key in before.open_ports]
    # Without an earlier result, only an internal error is known to be the version's fault.
    new = (after.failures.keys() - before.failures.keys()) if before.version else after.failures.keys() & {_TASKS}
    return found + [f"{name}: {after.failures[name]}" for name in sorted(new)]


def watch(
    cli: Cli,
    runner: Runner,
    before: Health,
    *,
    timeout_s: float,
    stable_s: float = STABLE_S,
    wrong_program: Callable[[], str] = str,
) -> str:
    """Wait until the node has been as good as before for `stable_s`. Return why it has not; empty if it has.

    `doctor` runs only at the end of that time. It still shows the tasks that have failed earlier.

    Args:
      wrong_program: says what is wrong if the responding process is not the expected version.
    """
    deadline_s, good_since_s, uptime_s = time.monotonic() + timeout_s, None, 0.0
    while not runner.has_failed():
        is_last = good_since_s is not None and time.monotonic() - good_since_s >= stable_s
        try:
            after = examine(cli, observe(cli)) if is_last else observe(cli)
        except FormationError as error:
            problems = [f"the node does not respond ({error.message})"]
        else:
            if reason := wrong_program() or ("the node has restarted by itself" if after.uptime_s < uptime_s else ""):
                return reason
            problems, uptime_s = regressions(before, after), after.uptime_s
        if is_last and not problems:
            return ""
        now_s = time.monotonic()
        good_since_s = None if problems else good_since_s or now_s
        if problems and now_s > deadline_s:
            return f"after {format_duration(timeout_s)}, {'; '.join(problems[:_NAMED_COUNT_MAX])}"
        time.sleep(_POLL_S)
    return ": ".join(filter(None, ("the node has ended", runner.last_error())))


def _should_run(vm: ShownVm) -> bool:
    spec = vm["spec"]
    has_finished = (
        vm["phase"] != "running" and vm["status"].get("exit_status") == 0 and spec.get("restart", "always") != "always"
    )
    return spec.get("desired", "running") == "running" and not spec.get("job") and not has_finished


def _is_serving(vm: ShownVm) -> bool:
    return bool(vm["status"].get("is_asleep")) or vm.get("serving", vm["phase"] == "running")


def _describe(vm: ShownVm) -> str:
    state = "not healthy" if vm["phase"] == "running" else vm["phase"]
    return f"{own_name(vm['spec']['name'])} is {state}" + (f" ({vm['reason']})" if vm["reason"] else "")


def _tcp_ports(vm: ShownVm) -> dict[tuple[str, int], tuple[str, int, str]]:
    """A connection would wake a VM that sleeps, or keep it awake."""
    if not _is_serving(vm) or vm["spec"].get("sleep_after_s"):
        return {}
    status, name = vm["status"], own_name(vm["spec"]["name"])
    hosts = ((status.get("address", ""), status.get("ports", ())), ("127.0.0.1", status.get("local_ports", ())))
    found = [(guest, host, port) for host, ports in hosts for guest, transport, port in ports if host and transport == "tcp"]
    return {(vm["vm_id"], guest): (host, port, name) for guest, host, port in found[:_PORT_COUNT_MAX]}


def _accepts(host: str, port: int) -> bool:
    with suppress(OSError), socket.create_connection((host, port), timeout=_CONNECT_TIMEOUT_S):
        return True
    return False
