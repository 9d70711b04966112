"""Table columns and detail fields for VMs."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import zip_longest
from typing import cast

from formation.api.records import DefinitionJson, ShareSpecJson, VmSpecJson, VolumeSpecJson
from formation.api.vms import ShownVm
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
from formation.cli.actions.tracker import port_texts, short_id
from formation.cli.actions.usage_columns import kernel_text, root_size_cell, size_cell, size_gib_cell, use_text
from formation.cli.framework.context import Cli
from formation.cli.framework.output import PHASE_STYLES, Column, Printer, Row
from formation.client.vms.condition import app_of, label_of, reason_of, running_digest, shown_phase, shown_state
from formation.client.vms.containers import app_vm_name, is_app_vm
from formation.core.linux.architecture import AMD64
from formation.core.model.gpu import gpus_text
from formation.core.model.images.origin import builders_text
from formation.core.own_names import own_name
from formation.core.units import format_duration


def phase_style(vm: ShownVm) -> str:
    """Return the colour of a VM's phase: green if running, yellow in transition, red if failed, dim at rest."""
    return PHASE_STYLES.get(shown_state(vm), "")


def since_text(ms: int | None) -> str:
    """Format the time since `ms` (milliseconds since the epoch), such as `4.2s`; empty if it is unset."""
    if not ms or ms < 0:
        return ""
    return format_duration(max(0.0, time.time() - ms / 1000))


def _image(spec: VmSpecJson | DefinitionJson | None) -> str:
    return spec["image_name"] or short_id(spec["image"]) if spec else ""


def _membership(vm: ShownVm) -> str:
    if is_app_vm(vm):
        return f"{app_of(vm)}, whose services run in this VM"
    return f"{member['app']}, service {member['service']}" if (member := vm["spec"].get("app")) else ""


def _boot_time(vm: ShownVm) -> str:
    return format_duration(boot_ms / 1000) if (boot_ms := vm["status"]["boot_ms"]) else ""


def _pairs(values: Mapping[str, str]) -> list[str]:
    return [f"{name}={value}" for name, value in sorted(values.items())]


def cpu_limit_cell(spec: VmSpecJson) -> str:
    """Return how many vCPUs a VM may use; `auto` if its node decides."""
    sizing = spec.get("sizing") or {}
    limit = sizing.get("cpu_limit_millis", 0) / 1000
    return "auto" if sizing.get("is_cpu_unlimited") else str(limit or spec["vcpus"])


def memory_limit_cell(spec: VmSpecJson) -> str:
    """Return how much memory a VM may use; `auto` if its node decides."""
    is_auto = (spec.get("sizing") or {}).get("is_memory_unlimited") and not spec.get("gpus")
    return "auto" if is_auto else f"{spec['memory_mib']}MiB"


def _size(vm: ShownVm, *, is_numeric: bool = False) -> str:
    spec = vm["spec"]
    pinned = " (pinned)" if spec.get("cpu_pin") else ""
    text = f"{spec['vcpus']} vCPU{pinned}, {spec['memory_mib']}MiB memory"
    if spec.get("sizing") and not is_numeric:
        import msgspec

        from formation.core.spec import VmSpec
        from formation.core.spec.size_text import describe_size

        text = describe_size(msgspec.convert(spec, VmSpec))
    text += f", {spec['disk_gib']}GiB disk" if is_numeric else f", {root_size_cell(spec)} disk"
    gpus = gpus_text(spec.get("gpus") or {})
    return f"{text}, {gpus}" if gpus else text


def _summary(vm: ShownVm) -> str:
    return with_job_summary(vm, reason_of(vm))


def _health(vm: ShownVm) -> str:
    if not (health := vm["spec"]["health"]):
        return ""
    kind = "http" if health.get("path") else "tcp"
    asked = f"{kind}:{health['port']}{health['path']}" if health.get("port") else " ".join(health.get("command") or ())
    return f"{asked}, every {health['interval_s']} s"


def _volumes(vm: ShownVm, size_of: Callable[[Row], str]) -> str:
    return "\n".join(_volume(volume, vm["spec"], size_of(volume)) for volume in vm["spec"]["volumes"])


def _volume(volume: VolumeSpecJson, spec: VmSpecJson, size: str) -> str:
    access = ", read-only" if volume.get("is_read_only") else ""
    named = ", outlives the VM" if volume.get("name") in (spec.get("named_volumes") or ()) else ""
    return f"{volume['name']}: {size} at {volume['path']}{access}{named}"


def _share(share: ShareSpecJson) -> str:
    from formation.core.share import ShareSpec, is_folder

    name = "a host folder" if is_folder(ShareSpec(name=share["name"], path=share["path"])) else share["name"]
    access = "" if share.get("is_read_only") else ", writable"
    return f"{name} from its node at {share['path']}{access}"


def _service(vm: ShownVm) -> str:
    if not (service := vm["service"]):
        return ""
    return f"{service['name']}: {service['held_count']} placed, {service['needed_count']} needed ({service['why']})"


def _cpu_used(vm: ShownVm) -> str:
    percent, peak = vm["status"].get("cpu_percent"), vm["status"].get("cpu_peak_percent")
    return f"{percent}% of its vCPUs, recent peak {peak}%" if percent is not None and shown_phase(vm) == "running" else ""


def _update(vm: ShownVm) -> str:
    spec = vm["spec"]
    if trial := spec.get("trial"):
        when = "" if spec.get("desired") == "running" else " from its next start"
        return f"on trial{when}; reverted unless ready and healthy within {format_duration(trial['timeout_s'])}"
    revert = spec.get("reverted")
    return f"reverted {since_text(revert['reverted_ms'])} ago: {revert['reason']}" if revert else ""


def only_on_text(vm: ShownVm) -> str:
    """List the nodes to which a VM is restricted, one on each line; empty if it may run on any."""
    named = zip_longest(vm["spec"].get("only_on") or (), vm.get("only_on_names") or ())
    return "\n".join(f"{name} ({node_id})" if name else str(node_id) for node_id, name in named)


def sleep_text(vm: ShownVm) -> str:
    """Say when a VM sleeps by itself; empty if it never does."""
    after_s = vm["spec"].get("sleep_after_s")
    return f"after {whole_duration(after_s)} without traffic" if after_s else ""


def failover_text(vm: ShownVm) -> str:
    """Describe the failover policy in force, and any requested policy on a second line."""
    from formation.core.failover import policy_of
    from formation.core.spec import VmSpec

    spec = vm["spec"]
    # Not validated, so that a field from a newer node cannot break the display.
    policy = policy_of(VmSpec(**{name: value for name, value in cast("Row", spec).items() if name in VmSpec.__struct_fields__}))
    text = _policy(vm, policy.failover_s, keeps_running=policy.when_cut_off == "run")
    if vm.get("is_pinned") and policy.failover_s:
        text = f"suspended: no other node could take it over, so it keeps running when cut off\notherwise: {text}"
    if requested := spec.get("next_failover"):
        then = _policy(vm, requested["failover_s"], keeps_running=requested["when_cut_off"] == "run")
        text += f"\nonce its node confirms: {then}"
    return text


def _architecture(vm: ShownVm) -> str:
    own, spec = vm.get("architecture", ""), vm["spec"]
    others = sorted({spec.get("architecture", AMD64.name), *(spec.get("other_images") or ())} - {own})
    return own and own + (f" (can also run as {', '.join(others)})" if others else "")


def _policy(vm: ShownVm, after_s: int, *, keeps_running: bool) -> str:
    if not after_s:
        return "off: it keeps running when cut off, and waits for its node"
    cut_off = "keeps running" if keeps_running else "shuts down"
    return f"{format_duration(after_s)} after its node is lost, {failover_source(vm)}; it {cut_off} when cut off"


VM_COLUMNS: tuple[Column[ShownVm], ...] = (
    Column("NAME", label_of),
    Column("PHASE", shown_state, style=phase_style, released_text=shown_phase),
    Column("NODE", lambda vm: vm["node"]),
    Column("PORTS", lambda vm: ", ".join(port_texts(vm))),
    Column("IMAGE", lambda vm: _image(vm["spec"])),
    Column("AGE", lambda vm: since_text(vm["created_ms"])),
    Column("REASON", _summary),
    Column("CPUS", lambda vm: cpu_limit_cell(vm["spec"]), wide=True, released_text=lambda vm: str(vm["spec"]["vcpus"])),
    Column(
        "MEMORY", lambda vm: memory_limit_cell(vm["spec"]), wide=True, released_text=lambda vm: f"{vm['spec']['memory_mib']}MiB"
    ),
    Column("DISK", lambda vm: root_size_cell(vm["spec"]), wide=True, released_text=lambda vm: f"{vm['spec']['disk_gib']}GiB"),
    Column("BOOT", _boot_time, wide=True),
    Column("ID", lambda vm: vm["vm_id"], wide=True),
    Column("OWNER", lambda vm: vm.get("owner_handle") or vm["owner"], wide=True),
    Column("COPY", lambda vm: copy_cell(vm.get("copies")), style=lambda vm: copy_style(vm.get("copies")), wide=True),
)


def list_columns(vms: Sequence[ShownVm], out: Printer) -> Sequence[Column[ShownVm]]:
    """Return the columns of `ps`, with COPY if a VM has something to show in it. Scripts find it as the last column.

    APP is shown only on a terminal, or with `--columns`.
    """
    app = Column("APP", app_of)
    if out.has_chosen_columns:
        return (*VM_COLUMNS, app)
    columns = _with_copies(vms, out)
    if not (out.is_terminal and any(map(app_of, vms))):
        return columns
    name, *others = columns
    return (app, replace(name, text=nested_name) if out.is_for_people else name, *others)


def nested_name(vm: ShownVm) -> str:
    """Return the name for a list in `nested_order`, in which a container is indented."""
    return f"  {label_of(vm)}" if app_vm_name(vm) else label_of(vm)


def nested_order(vm: ShownVm) -> tuple[str, bool, str]:
    """Return a key that sorts by name, with containers right after their app VM."""
    return app_vm_name(vm) or label_of(vm), bool(app_vm_name(vm)), label_of(vm)


def _with_copies(vms: Sequence[ShownVm], out: Printer) -> Sequence[Column[ShownVm]]:
    *others, copy = VM_COLUMNS
    if not any(map(copy.text, vms)):
        return others
    if not out.is_terminal:
        return (*others, replace(copy, wide=False))
    # A reason can be long, so it stays last. An empty REASON column would push a typical row beyond 80 characters.
    *first, reason = (column for column in others if not column.wide)
    return (*first, replace(copy, wide=False), *([reason] if any(map(_summary, vms)) else []))


VM_FIELDS: tuple[Column[ShownVm], ...] = (
    Column("Name", label_of),
    Column("Id", lambda vm: vm["vm_id"]),
    Column("Phase", shown_state, style=phase_style, released_text=shown_phase),
    Column("Reason", reason_of),
    Column("Since", lambda vm: since_text(vm["status"]["since_ms"])),
    Column("Desired", lambda vm: vm["spec"]["desired"], released="Wanted"),
    Column("Node", lambda vm: vm["node"]),
    Column("Placement", lambda vm: vm["placement"]["why"] if vm["placement"] else "", released="Why there"),
    Column("Only on", only_on_text),
    Column("Requires", lambda vm: ", ".join(_pairs(vm["spec"]["require"]))),
    Column("Apart", lambda vm: vm["spec"]["apart"]),
    Column("Spread", lambda vm: vm["spec"]["spread"]),
    Column("Job", job_text),
    Column("Schedule", schedule_text),
    Column("Next run", next_tick_text),
    Column("Last run", last_result_text),
    Column("Service", _service),
    Column("CPU used", _cpu_used),
    Column("Restart", lambda vm: vm["spec"]["restart"]),
    Column("Failover", failover_text),
    Column("Address", lambda vm: vm["status"]["address"]),
    Column("Ports", lambda vm: "\n".join(port_texts(vm))),
    Column("Mesh address", lambda vm: vm["mesh_address"]),
    Column("Mesh IPv4", lambda vm: vm.get("mesh_ipv4", "")),
    Column("Names", lambda vm: "\n".join(vm.get("names") or ())),
    Column("Networks", lambda vm: ", ".join(vm["spec"]["networks"])),
    Column("Image", lambda vm: f"{_image(vm['spec'])} ({running_digest(vm['spec'])})"),
    Column("Image builder", lambda vm: builders_text(cast("Row", vm).get("image", {}))),
    Column("Entrypoint", lambda vm: process_text(vm, "entrypoint")),
    Column("Arguments", lambda vm: process_text(vm, "args")),
    Column("User", lambda vm: process_text(vm, "user")),
    Column("Workdir", lambda vm: process_text(vm, "workdir")),
    Column("Stop timeout", lambda vm: process_text(vm, "stop_timeout_s")),
    Column("Size", _size, released_text=lambda vm: _size(vm, is_numeric=True)),
    Column("Volumes", lambda vm: _volumes(vm, size_cell), released_text=lambda vm: _volumes(vm, size_gib_cell)),
    Column("Shares", lambda vm: "\n".join(map(_share, vm["spec"]["shares"]))),
    Column("Health check", _health),
    Column("Snapshots", lambda vm: ", ".join(one["name"] for one in vm["status"]["snapshots"])),
    Column("Update", _update),
    Column("Previous image", lambda vm: _image(vm["spec"].get("previous"))),
    Column("Next start", lambda vm: vm["status"]["rest"]),
    Column("Environment", lambda vm: "\n".join(_pairs(vm["spec"]["env"]))),
    Column("Secrets", lambda vm: "stored only on its nodes" if vm["spec"].get("secrets") else ""),
    Column("Boot time", _boot_time),
    Column("Owner", lambda vm: vm["owner"]),
    Column("Trace", lambda vm: vm["trace_id"]),
    Column("Age", lambda vm: since_text(vm["created_ms"])),
    Column("Copies", copy_policy_text),
    Column("Newest copy", lambda vm: copy_text(vm.get("copies")), style=lambda vm: copy_style(vm.get("copies"))),
    Column("App", _membership),
    Column("Sleep", sleep_text),
    Column("Architecture", _architecture),
    Column("Standby", lambda vm: "{text}\n{hint}".format_map(vm["no_standby"]) if "no_standby" in vm else ""),
    Column("Kernel", kernel_text),
    Column("Use", lambda vm: use_text(vm.get("use"))),
    Column("Warnings", lambda vm: "\n".join(f"{one['text']}: {one['hint']}" for one in vm.get("warnings") or ())),
    Column("Runs in", app_vm_name),
)


def print_vm(cli: Cli, vm: ShownVm, text: str, *, is_last_step: bool = True) -> None:
    """Print a line about a changed VM for people. Programs get its record, but only once from a command with several steps."""
    if cli.out.is_for_people:
        cli.out.line(text)
    elif is_last_step:
        cli.out.record(vm, VM_FIELDS, name="vm_id")


def note_whole_vm(cli: Cli, vm: ShownVm) -> None:
    """Tell the user if a command that names a container reaches the other services too."""
    if name := app_vm_name(vm):
        cli.out.remark(f"{own_name(label_of(vm))} runs in {own_name(name)}, so this applies to all services in that VM.")
