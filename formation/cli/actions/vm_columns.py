"""Table columns and detail fields for VMs."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import zip_longest
from typing import Any

from formation.cli.actions.copy_columns import (
    copy_cell,
    copy_policy_text,
    copy_style,
    copy_text,
    failover_source,
    whole_duration,
)
from formation.cli.actions.job_columns import job_text, last_result_text, next_tick_text, schedule_text, with_job_summary
from formation.cli.actions.process_flags import process_text
from formation.cli.actions.tracker import port_texts, reason_of, short_id
from formation.cli.actions.usage_columns import kernel_text, root_size_cell, size_cell, use_text
from formation.cli.framework.output import PHASE_STYLES, Column, Printer, Row
from formation.client.vms.condition import running_digest, shown_state
from formation.core.linux.architecture import AMD64
from formation.core.model.gpu import gpus_text
from formation.core.model.images.origin import builders_text
from formation.core.model.workload.sleep import shown_phase
from formation.core.units import format_duration, format_size


def phase_style(vm: Row) -> str:
    """Return the colour of a VM's phase: green if running, yellow in transition, red if failed, dim at rest."""
    return PHASE_STYLES.get(shown_state(vm), "")


def since_text(ms: Any) -> str:
    """Format the time since `ms` (milliseconds since the epoch), such as `4.2s`; empty if it is unset."""
    if not isinstance(ms, int) or ms <= 0:
        return ""
    return format_duration(max(0.0, time.time() - ms / 1000))


def _spec(vm: Row) -> Mapping[str, Any]:
    spec = vm.get("spec")
    return spec if isinstance(spec, Mapping) else {}


def _status(vm: Row) -> Mapping[str, Any]:
    status = vm.get("status")
    return status if isinstance(status, Mapping) else {}


def _image(vm: Row) -> str:
    return str(_spec(vm).get("image_name") or short_id(str(_spec(vm).get("image", ""))))


def app_of(vm: Row) -> str:
    """Return the name of the app that a VM belongs to; empty: none."""
    return str((_spec(vm).get("app") or {}).get("app", ""))


def _membership(vm: Row) -> str:
    return f"{app_of(vm)}, service {_spec(vm)['app'].get('service')}" if app_of(vm) else ""


def cpu_limit_cell(spec: Row) -> str:
    """Return how many vCPUs a VM may use; `auto` if its node decides."""
    sizing = spec.get("sizing") or {}
    limit = sizing.get("cpu_limit_millis", 0) / 1000
    return "auto" if sizing.get("is_cpu_unlimited") else str(limit or spec.get("vcpus", "?"))


def memory_limit_cell(spec: Row) -> str:
    """Return how much memory a VM may use; `auto` if its node decides."""
    is_auto = (spec.get("sizing") or {}).get("is_memory_unlimited") and not spec.get("gpus")
    return "auto" if is_auto else f"{spec.get('memory_mib', '?')}MiB"


def _size(vm: Row) -> str:
    spec = _spec(vm)
    pinned = " (pinned)" if spec.get("cpu_pin") else ""
    text = f"{spec.get('vcpus', '?')} vCPU{pinned}, {spec.get('memory_mib', '?')}MiB memory"
    if spec.get("sizing"):
        import msgspec

        from formation.core.spec import VmSpec
        from formation.core.spec.size_text import describe_size

        text = describe_size(msgspec.convert(spec, VmSpec))
    text += f", {root_size_cell(spec)} disk"
    gpus = gpus_text(spec.get("gpus") or {})
    return f"{text}, {gpus}" if gpus else text


def _summary(vm: Row) -> str:
    return with_job_summary(vm, reason_of(vm))


def _health(vm: Row) -> str:
    health = _spec(vm).get("health")
    if not isinstance(health, Mapping):
        return ""
    kind = "http" if health.get("path") else "tcp"
    asked = f"{kind}:{health['port']}{health['path']}" if health.get("port") else " ".join(health.get("command") or ())
    return f"{asked}, every {health.get('interval_s')} s"


def _volume(volume: Mapping[str, Any], spec: Mapping[str, Any]) -> str:
    access = ", read-only" if volume.get("is_read_only") else ""
    named = ", outlives the VM" if volume.get("name") in (spec.get("named_volumes") or ()) else ""
    return f"{volume.get('name')}: {size_cell(volume)} at {volume.get('path')}{access}{named}"


def _share(share: Mapping[str, Any]) -> str:
    access = "" if share.get("is_read_only") else ", writable"
    return f"{share.get('name')} from its node at {share.get('path')}{access}"


def _service(vm: Row) -> str:
    service = vm.get("service")
    if not isinstance(service, Mapping):
        return ""
    return (
        f"{service.get('name')}: {service.get('held_count')} placed, {service.get('needed_count')} needed "
        f"({service.get('why')})"
    )


def _cpu_used(vm: Row) -> str:
    percent, peak = _status(vm).get("cpu_percent"), _status(vm).get("cpu_peak_percent")
    return f"{percent}% of its vCPUs, recent peak {peak}%" if percent is not None and shown_phase(vm) == "running" else ""


def _update(vm: Row) -> str:
    spec = _spec(vm)
    if trial := spec.get("trial"):
        when = "" if spec.get("desired") == "running" else " from its next start"
        return f"on trial{when}; reverted unless ready and healthy within {format_duration(trial['timeout_s'])}"
    revert = spec.get("reverted")
    return f"reverted {since_text(revert['reverted_ms'])} ago: {revert['reason']}" if revert else ""


def only_on_text(vm: Row) -> str:
    """List the nodes to which a VM is restricted, one on each line; empty if it may run on any."""
    named = zip_longest(_spec(vm).get("only_on") or (), vm.get("only_on_names") or ())
    return "\n".join(f"{name} ({node_id})" if name else str(node_id) for node_id, name in named)


def sleep_text(vm: Row) -> str:
    """Say when a VM sleeps by itself; empty if it never does."""
    after_s = _spec(vm).get("sleep_after_s")
    return f"after {whole_duration(after_s)} without traffic" if isinstance(after_s, int) and after_s else ""


def failover_text(vm: Row) -> str:
    """Describe the failover policy in force, and any requested policy on a second line."""
    from formation.core.failover import policy_of
    from formation.core.spec import VmSpec

    spec = _spec(vm)
    if not isinstance(spec.get("failover_s"), int):
        return ""
    # Not validated, so that a field from a newer node cannot break the display.
    policy = policy_of(VmSpec(**{name: spec[name] for name in VmSpec.__struct_fields__ if name in spec}))
    text = _policy(vm, policy.failover_s, keeps_running=policy.when_cut_off == "run")
    if vm.get("is_pinned") and policy.failover_s:
        text = f"suspended: no other node could take it over, so it keeps running when cut off\notherwise: {text}"
    if requested := spec.get("next_failover"):
        then = _policy(vm, requested["failover_s"], keeps_running=requested["when_cut_off"] == "run")
        text += f"\nonce its node confirms: {then}"
    return text


def _architecture(vm: Row) -> str:
    own, spec = str(vm.get("architecture", "")), _spec(vm)
    others = sorted({spec.get("architecture", AMD64.name), *(spec.get("other_images") or ())} - {own})
    return own and own + (f" (can also run as {', '.join(others)})" if others else "")


def _policy(vm: Row, after_s: int, *, keeps_running: bool) -> str:
    if not after_s:
        return "off: it keeps running when cut off, and waits for its node"
    cut_off = "keeps running" if keeps_running else "shuts down"
    return f"{format_duration(after_s)} after its node is lost, {failover_source(vm)}; it {cut_off} when cut off"


VM_COLUMNS = (
    Column("NAME", lambda vm: str(_spec(vm).get("name", ""))),
    Column("PHASE", shown_state, style=phase_style),
    Column("NODE", lambda vm: str(vm.get("node") or "")),
    Column("PORTS", lambda vm: ", ".join(port_texts(vm))),
    Column("IMAGE", _image),
    Column("AGE", lambda vm: since_text(vm.get("created_ms"))),
    Column("REASON", _summary),
    Column("CPUS", lambda vm: cpu_limit_cell(_spec(vm)), wide=True),
    Column("MEMORY", lambda vm: memory_limit_cell(_spec(vm)), wide=True),
    Column("DISK", lambda vm: root_size_cell(_spec(vm)), wide=True),
    Column("BOOT", lambda vm: format_duration(_status(vm)["boot_ms"] / 1000) if _status(vm).get("boot_ms") else "", wide=True),
    Column("ID", lambda vm: str(vm.get("vm_id", "")), wide=True),
    Column("OWNER", lambda vm: str(vm.get("owner_handle") or vm.get("owner", "")), wide=True),
    Column("COPY", copy_cell, style=copy_style, wide=True),
)


def list_columns(vms: Sequence[Row], out: Printer) -> Sequence[Column]:
    """Return the columns of `ps`, with COPY if a VM has something to show in it. Scripts find it as the last column.

    APP is shown only on a terminal, or with `--columns`.
    """
    app = Column("APP", app_of)
    if out.has_chosen_columns:
        return (*VM_COLUMNS, app)
    columns = _with_copies(vms, out)
    return (app, *columns) if out.is_terminal and any(map(app_of, vms)) else columns


def _with_copies(vms: Sequence[Row], out: Printer) -> Sequence[Column]:
    *others, copy = VM_COLUMNS
    if not any(map(copy_cell, vms)):
        return others
    if not out.is_terminal:
        return (*others, replace(copy, wide=False))
    # A reason can be long, so it stays last. An empty REASON column would push a typical row beyond 80 characters.
    *first, reason = (column for column in others if not column.wide)
    return (*first, replace(copy, wide=False), *([reason] if any(map(_summary, vms)) else []))


VM_FIELDS = (
    Column("Name", lambda vm: str(_spec(vm).get("name", ""))),
    Column("Id", lambda vm: str(vm.get("vm_id", ""))),
    Column("Phase", shown_state, style=phase_style),
    Column("Reason", reason_of),
    Column("Since", lambda vm: since_text(_status(vm).get("since_ms"))),
    Column("Desired", lambda vm: str(_spec(vm).get("desired", "")), released="Wanted"),
    Column("Node", lambda vm: str(vm.get("node") or "")),
    Column("Placement", lambda vm: str((vm.get("placement") or {}).get("why", "")), released="Why there"),
    Column("Only on", only_on_text),
    Column("Requires", lambda vm: ", ".join(f"{k}={v}" for k, v in sorted((_spec(vm).get("require") or {}).items()))),
    Column("Apart", lambda vm: str(_spec(vm).get("apart", ""))),
    Column("Spread", lambda vm: str(_spec(vm).get("spread", ""))),
    Column("Job", job_text),
    Column("Schedule", schedule_text),
    Column("Next run", next_tick_text),
    Column("Last run", last_result_text),
    Column("Service", _service),
    Column("CPU used", _cpu_used),
    Column("Restart", lambda vm: str(_spec(vm).get("restart", ""))),
    Column("Failover", failover_text),
    Column("Standby", lambda vm: "\n".join((vm.get("no_standby") or {}).values())),
    Column("Address", lambda vm: str(_status(vm).get("address", ""))),
    Column("Ports", lambda vm: "\n".join(port_texts(vm))),
    Column("Mesh address", lambda vm: str(vm.get("mesh_address", ""))),
    Column("Mesh IPv4", lambda vm: str(vm.get("mesh_ipv4", ""))),
    Column("Names", lambda vm: "\n".join(vm.get("names") or ())),
    Column("Networks", lambda vm: ", ".join(_spec(vm).get("networks") or ())),
    Column("Image", lambda vm: f"{_image(vm)} ({running_digest(_spec(vm))})"),
    Column("Architecture", _architecture),
    Column("Image builder", lambda vm: builders_text(vm.get("image") or {})),  # type: ignore[arg-type]
    Column("Entrypoint", lambda vm: process_text(vm, "entrypoint")),
    Column("Arguments", lambda vm: process_text(vm, "args")),
    Column("User", lambda vm: process_text(vm, "user")),
    Column("Workdir", lambda vm: process_text(vm, "workdir")),
    Column("Stop timeout", lambda vm: process_text(vm, "stop_timeout_s")),
    Column("Size", _size),
    Column("Volumes", lambda vm: "\n".join(_volume(volume, _spec(vm)) for volume in _spec(vm).get("volumes") or ())),
    Column("Shares", lambda vm: "\n".join(map(_share, _spec(vm).get("shares") or ()))),
    Column("Health check", _health),
    Column("Snapshots", lambda vm: ", ".join(str(one.get("name")) for one in _status(vm).get("snapshots") or ())),
    Column("Update", _update),
    Column("Previous image", lambda vm: _image({"spec": _spec(vm).get("previous")})),
    Column("Next start", lambda vm: str(_status(vm).get("rest", ""))),
    Column("Environment", lambda vm: "\n".join(f"{k}={v}" for k, v in sorted((_spec(vm).get("env") or {}).items()))),
    Column("Secrets", lambda vm: "stored only on its nodes" if _spec(vm).get("secrets") else ""),
    Column("Boot time", lambda vm: format_duration(_status(vm)["boot_ms"] / 1000) if _status(vm).get("boot_ms") else ""),
    Column("Owner", lambda vm: str(vm.get("owner", ""))),
    Column("Trace", lambda vm: str(vm.get("trace_id", ""))),
    Column("Age", lambda vm: since_text(vm.get("created_ms"))),
    Column("Copies", copy_policy_text),
    Column("Newest copy", copy_text, style=copy_style),
    Column("App", _membership),
    Column("Sleep", sleep_text),
    Column("Kernel", kernel_text),
    Column("Use", use_text),
    Column("Warnings", lambda vm: "\n".join(f"{one['text']}: {one['hint']}" for one in vm.get("warnings") or ())),
)


def describe_size(size_bytes: Any) -> str:
    """Format a size for a table; empty if it is unknown."""
    return format_size(size_bytes) if isinstance(size_bytes, int) else ""
