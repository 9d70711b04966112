"""Texts about a VM's copies, from the summary in its API record. A node of version 0.1.0 sends none."""

from __future__ import annotations

import time

from formation.api.records import CopySummaryJson
from formation.api.vms import ShownVm
from formation.client.vms.condition import copy_count
from formation.core.own_names import own_name
from formation.core.units import format_count, format_size

_UNITS = ((86_400, "d"), (3600, "h"), (60, "m"), (1, "s"))
_STYLES = {"current": "green", "late": "red", "missing": "red", "empty": "dim", "off": "dim"}


def whole_duration(seconds: int) -> str:
    """Format a setting exactly, in the largest unit that divides it, such as `7d` or `90s`."""
    size, unit = next((each for each in _UNITS if seconds and seconds % each[0] == 0), _UNITS[-1])
    return f"{seconds // size}{unit}"


def copy_style(summary: CopySummaryJson | None) -> str:
    """Return green for a current copy, red for a late or missing one, and yellow for a state in between."""
    return _STYLES.get(summary["state"] if summary else "off", "yellow")


def copy_cell(summary: CopySummaryJson | None) -> str:
    """Describe the newest good copy in a table cell, such as `12s n2`, `late 5m n2+1`, `sending 40%` or `none`."""
    if not summary:
        return ""
    state, holders = summary["state"], summary["holders"]
    progress = f"{summary['activity']} {_percent(summary)}".strip() if summary["activity"] else ""
    if (state, summary["activity"]) == ("missing", "restoring"):
        return f"{progress}, stuck"
    if state in ("off", "empty") or not holders:
        return progress or {"off": "", "empty": "", "starting": "starting"}.get(state, "none")
    lateness = "late " if state == "late" else ""
    copy = f"{lateness}{_age(summary['taken_ms'])} {holders[0]}"
    return copy + (f"+{len(holders) - 1}" if len(holders) > 1 else "") + (f", {progress}" if progress else "")


def copy_text(summary: CopySummaryJson | None) -> str:
    """Describe the newest good copy, any transfer and any problem, one on each line."""
    if not summary:
        return ""
    state, lines = summary["state"], []
    if summary["holders"]:
        currency = {"current": "current: ", "degraded": "current: ", "late": "late: "}.get(state, "")
        lines.append(
            f"{currency}point {summary['point']}, taken {_age(summary['taken_ms'])} ago, on {', '.join(summary['holders'])}"
        )
        lines.append(summary["cause"])
    elif state != "off":
        lines.append(f"none: {summary['cause']}")
    if summary["activity"]:
        amount = f"{format_size(summary['done_bytes'])} of {format_size(summary['total_bytes'])} ({_percent(summary)})"
        lines.append(f"{summary['activity']} {amount}" if summary["total_bytes"] else summary["activity"])
    if summary["fix"]:
        lines.append(f"fix: {summary['fix']}")
    return "\n".join(filter(None, lines))


def copy_policy_text(vm: ShownVm) -> str:
    """Describe the copy policy and the retention rule; empty if the owner chose none."""
    if not (policy := vm["spec"].get("copies")):
        return ""
    count = policy["count"]
    copies = f"{format_count(count, 'other node')}, every {whole_duration(policy['every_s'])}" if count else "off"
    kept = f"{policy['hourly']} hourly and {policy['daily']} daily backups"
    return f"{copies}; keeps {kept}, for {whole_duration(policy['keep_deleted_s'])} after deletion"


def failover_source(vm: ShownVm) -> str:
    """Say what the VM would start from on another node."""
    if copy_count(vm):
        return "from its newest copy"
    return "from its newest backup" if "copies" in vm and vm["copies"]["point_count"] else "with empty disks"


def outliving_text(vm: ShownVm) -> str:
    """Say how long a VM's backups stay once it is deleted; empty if it has none."""
    from formation.core.model.copies import KEEP_DELETED_S_DEFAULT

    summary, policy, name = vm.get("copies"), vm["spec"].get("copies"), vm["spec"]["name"]
    keep_s = policy["keep_deleted_s"] if policy else KEEP_DELETED_S_DEFAULT
    if not summary or not summary["point_count"]:
        return ""
    if summary["named_count"] == summary["point_count"]:
        return f"The backups of {own_name(name)} are named, and stay until you remove them: formation backup list"
    text = f"The backups of {own_name(name)} " + (f"stay for {whole_duration(keep_s)}" if keep_s else "are deleted with it")
    if vm["spec"].get("named_volumes"):
        text += "; hourly and daily ones stay with its named volumes"
    if summary["named_count"]:
        text += "; named ones stay until you remove them"
    return text + (": formation backup list" if keep_s or summary["named_count"] else ".")


def _percent(summary: CopySummaryJson) -> str:
    return f"{100 * summary['done_bytes'] // summary['total_bytes']}%" if summary["total_bytes"] else ""


def _age(since_ms: int) -> str:
    seconds = max(0, int(time.time() - since_ms / 1000))
    size, unit = next((each for each in _UNITS if seconds >= 2 * each[0]), _UNITS[-1])
    return f"{seconds // size}{unit}"
