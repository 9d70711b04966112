"""Renders the first screen: what needs attention, the apps, the other VMs and the machines. The node words the findings."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from textwrap import wrap

from formation.api.node import Trouble, for_people
from formation.api.overview import AppOverview, Finding, UseSeries
from formation.api.vms import ShownVm
from formation.cli.actions.tracker import port_texts
from formation.cli.actions.usage_columns import cpu_cell, disks_cell, memory_cell
from formation.cli.actions.vm_columns import nested_name
from formation.cli.framework.output import PHASE_STYLES, printable
from formation.cli.tui.lines import Line, Span, crop
from formation.cli.tui.model import Model, Pane, cursor_of, vms_of
from formation.client.vms.condition import reason_of, shown_state
from formation.client.vms.containers import is_app_vm
from formation.core.units import MIB, format_count, format_size

_STYLES = {"good": "green", "busy": "yellow", "bad": "red"}
# Without the full block, which would touch the graph above.
_BARS = "▁▂▃▄▅▆▇"
_NAME_WIDTH_MAX = 24
# The cells of a graph's line other than its bars.
_GRAPH_LABELS_WIDTH = 48


def headline(model: Model) -> Line:
    """Return the line that sums up the cluster."""
    if model.overview is not None:
        return _finding(model.overview["summary"], "bold")
    warnings = format_count(len(for_people(model.status["warnings"]) if model.status else ()), "warning")
    return (Span(f"{warnings}; upgrade this node to see apps and backups here", "yellow"),)


def apps_screen(model: Model, width: int, line_count: int) -> list[Line]:
    """Render the screen. The warnings and the machines stay in place while the VMs scroll."""
    if model.status is None:
        return []
    head = _warnings(for_people(model.status["warnings"]), width, line_count // 2)
    vms, lines, cursor_line = vms_of(model, Pane.APPS), list[Line](), 0
    name_width = min(_NAME_WIDTH_MAX, max((len(_name(vm)) for vm in vms), default=0))
    selected = vms[cursor_of(model, Pane.APPS)] if vms else None
    apps = model.overview["apps"] if model.overview else []
    in_apps = {vm_id for app in apps for vm_id in app["vms"]}
    for app in (*apps, None):
        members = [vm for vm in vms if (vm["vm_id"] in app["vms"] if app else vm["vm_id"] not in in_apps)]
        if members or (app and not model.filter):
            vms_title = "Other VMs" if apps else "VMs"
            lines += [(), *(_app(app, width) if app else [(Span(f"{vms_title} ({len(members)})", "bold"),)])]
        for vm in members:
            cursor_line = len(lines) if vm is selected else cursor_line
            marks = (">" if vm is selected else " ") + ("*" if vm["vm_id"] in model.marked else " ")
            lines.append(_vm(vm, app, marks, name_width))
    capacity = max(1, line_count - len(head) - 1)
    # The last VM also brings the apps without VMs into view.
    end = len(lines) if len(vms) > 1 and selected is vms[-1] else cursor_line + 1
    first = max(0, min(cursor_line, end - capacity))
    shown = lines[first : first + capacity]
    below = "↓ more below  " if first + capacity < len(lines) else ""
    machines = (
        Span(printable(f"  {node['name']} {'online' if node['live'] else 'OFFLINE'}"), "" if node["live"] else "red")
        for node in sorted(model.nodes, key=lambda node: node["live"])
    )
    return [*head, *shown, *[()] * (capacity - len(shown)), (Span(below, "dim"), Span("Machines", "bold"), *machines)]


def _warnings(warnings: Sequence[Trouble], width: int, line_count_max: int) -> list[Line]:
    lines: list[Line] = []
    for count, warning in enumerate(warnings):
        mark, style = ("✗ ", "red") if "kind" in warning else ("! ", "yellow")
        block: list[Line] = [(Span(line, style),) for line in _wrapped(mark + warning["text"], width, "")]
        block += [(Span(line),) for line in _wrapped(warning["hint"], width, "  → ")]
        if len(lines) + len(block) >= line_count_max:
            return [*lines, (Span(f"  {len(warnings) - count} more: formation status", "bold"),)]
        lines += block
    return lines


def _wrapped(text: str, width: int, indent: str) -> list[str]:
    return wrap(
        printable(text), width, initial_indent=indent, subsequent_indent=" " * (len(indent) or 2), break_on_hyphens=False
    )


def _finding(finding: Finding, style: str = "") -> Line:
    color = _STYLES.get(finding["tone"], "")
    return Span(printable(finding["text"]), f"{style} {color}".strip()), Span(printable(f"  {finding['hint']}"))


def _app(app: AppOverview, width: int) -> Iterator[Line]:
    yield (Span(printable(f"{app['name']}  "), "bold"), *_finding(app["state"]))
    rows = [("URL", Span(printable(each["url"]), "underline"), each["remark"]) for each in app["urls"]]
    rows += [(title, _finding(one)[0], one["hint"]) for title, one in (("Copy", app["copy"]), ("Backup", app["backup"]))]
    if restore := app.get("restore"):
        rows.append(("Restore", _finding(restore)[0], restore["hint"]))
    for title, text, hint in rows:
        label = f"  {title:<8}"
        fits = len(f"{label}{text.text}  {hint}") <= width
        yield Span(label, "dim"), text, Span(printable(f"  {hint}") if fits else "")
        yield from () if fits else ((Span(line),) for line in _wrapped(hint, width, " " * len(label)))
    if app["vms"]:
        yield from _graphs(app["use"], max(4, width - _GRAPH_LABELS_WIDTH))


def _graphs(use: UseSeries, width: int) -> Iterator[Line]:
    """Each bar is the peak of its time, from zero to the peak of all. A dot is a gap."""
    for title, values, least, shown in (
        ("CPU", use["cpu_percent"], 25, "{}%".format),
        ("Memory", use["memory_bytes"], MIB, format_size),
        ("Disk", use["disk_bytes"], MIB, format_size),
    ):
        peak, count = max(filter(None, values), default=0), len(values)
        parts = (values[at * count // width : max(at * count // width + 1, (at + 1) * count // width)] for at in range(width))
        peaks = (max((value for value in part if value is not None), default=None) for part in parts)
        bars = "".join("·" if value is None else _BARS[value * (len(_BARS) - 1) // max(peak, least)] for value in peaks)
        now = "no data" if values[-1] is None else shown(values[-1])
        scale = f"  {count * use['step_s'] // 60} min" + (f", peak {shown(peak)}" if peak else "")
        yield Span(f"  {title:<8}", "dim"), Span(f"{now:<10}"), Span(bars, "cyan"), Span(scale, "dim")


def _name(vm: ShownVm) -> str:
    """An app's heading has its name already."""
    return "app VM" if is_app_vm(vm) else nested_name(vm)


def _vm(vm: ShownVm, app: AppOverview | None, marks: str, name_width: int) -> Line:
    state = app["vms"][vm["vm_id"]]["text"] if app else shown_state(vm)
    style = _STYLES.get(app["vms"][vm["vm_id"]]["tone"], "dim") if app else PHASE_STYLES.get(state, "")
    used = vm.get("use")
    use = f"{cpu_cell(used):>4} {memory_cell(used):>8} {disks_cell(used):>8}  {'' if app else ', '.join(port_texts(vm))}"
    if is_app_vm(vm) and used:
        use += "in total"
    return (
        Span(f"{marks}{crop(printable(_name(vm)), name_width):<{name_width}}", "reverse" if ">" in marks else ""),
        Span(printable(f"  {state:<10}"), style),
        Span(printable(f"  {vm['node'] or '-':<8}  {reason_of(vm) or use}")),
    )
