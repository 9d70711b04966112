"""Renders the model as exactly `height` lines of at most `width` cells. No I/O.

Colour never carries information alone: phase, liveness and quorum are always shown as words too.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import cast

from formation.api.node import Status
from formation.api.vms import ShownVm
from formation.cli.framework.output import PHASE_STYLES, printable
from formation.cli.tui.apps import apps_screen, headline
from formation.cli.tui.lines import Line, Span, crop, cut_cells, exactly
from formation.cli.tui.model import (
    CLUSTER_PANES,
    Model,
    Pane,
    Record,
    View,
    cells_of,
    cursor_of,
    detail_lines,
    rows_of,
    selected_vm,
)
from formation.client.vms.condition import shown_state
from formation.core.units import format_duration

# The three cluster panes need at least this size; a smaller terminal shows a message instead.
WIDTH_MIN = 40
HEIGHT_MIN = 10
# Data older than this is marked as stale, even without an error.
STALE_S = 10.0
# About one screenful. A guest can print a line of unlimited length.
WRAPPED_LENGTH_MAX = 4096
_GAP = "  "


@dataclass(frozen=True, slots=True)
class _Col:
    """A column: its title, its maximum width, and the minimum screen width at which it is shown."""

    title: str
    width_max: int
    from_width: int = 0
    is_optional: bool = False
    """Hidden while all of its cells are empty."""


_NODE_COLS = (
    _Col("NODE", 16),
    _Col("STATE", 12),
    _Col("VMS", 7),
    _Col("CPU", 14),
    _Col("MEMORY", 16),
    _Col("HYPERVISOR", 12, 76),
    _Col("ID", 12, 110),
)
_VM_COLS = (
    _Col("VM", 24),
    _Col("PHASE", 9),
    _Col("APP", 16, is_optional=True),
    _Col("NODE", 12),
    _Col("IMAGE", 16, 100),
    _Col("SIZE", 10, 110),
    _Col("CPU", 5, 76, is_optional=True),
    _Col("MEMORY", 9, 76, is_optional=True),
    _Col("DISKS", 9, 76, is_optional=True),
    _Col("COPY", 26, is_optional=True),
    _Col("PORTS", 40, 60),
    _Col("REASON", 200),
)
_EVENT_COLS = (_Col("TIME", 8), _Col("EVENT", 15), _Col("OBJECT", 20), _Col("NODE", 12), _Col("DETAIL", 200))

_HELP = (
    ("0", "show apps and what needs attention"),
    ("1 2 3", "show nodes, VMs, events"),
    ("4 5 6 7", "show images, networks, peers, state and lanes"),
    ("Tab ] [ :", "next pane, previous pane, pane by name (:images)"),
    ("j k, arrows", "move; PgUp PgDn by ten rows, g G to first or last"),
    ("Enter d y", "show details of the selected row"),
    ("l", "show the log of the selected VM"),
    ("w t", "in a log: wrap long lines, show timestamps"),
    ("s c", "open a shell in the VM, open its console"),
    ("S r Ctrl-D", "stop, restart, delete the VM (asks first)"),
    ("Space", "mark the VM; stop, restart and delete use all marked"),
    ("N P O", "sort VMs by name, phase, node"),
    ("/", "filter: /text, or /!text to exclude; Esc clears"),
    ("Ctrl-R", "refresh now"),
    ("Esc", "go back"),
    ("?", "show this help"),
    ("q, Ctrl-C", "quit"),
)


def render(model: Model, width: int, height: int) -> list[Line]:
    """Render the whole screen."""
    if width < WIDTH_MIN or height < HEIGHT_MIN:
        lines = [(Span(f"top needs {WIDTH_MIN}x{HEIGHT_MIN}, not {width}x{height}"),)]
        return exactly(lines, width, height)
    is_stale = bool(model.error) or (model.age_s or 0) > STALE_S
    head = _header(model, is_stale=is_stale)
    line_count = height - len(head) - 1
    if model.view is View.HELP:
        body: list[Line] = [(Span("Keys", "bold"),), *[(Span(f"  {keys:<14}", "bold"), Span(text)) for keys, text in _HELP]]
    elif model.view is View.DETAILS:
        body = _details(model, width, line_count)
    elif model.view is View.LOGS:
        body = _logs(model, width, line_count)
    else:
        screen = apps_screen if model.pane is Pane.APPS else _lists if model.pane in CLUSTER_PANES else _listing
        body = screen(model, width, line_count)
        if is_stale:
            body = [tuple(Span(span.text, "dim") for span in line) for line in body]
    return [*exactly([*head], width, len(head)), *exactly(body, width, line_count), *exactly([_footer(model)], width, 1)]


def _header(model: Model, *, is_stale: bool) -> list[Line]:
    status, title = model.status, Span("formation", "bold")
    since = f" for {format_duration(float(int(model.age_s)))}" if model.age_s else ""
    lost = Span(f"node unreachable{since}, retrying: {printable(model.error)}" if model.error else f"not updated{since}", "red")
    if status is None:
        return [(title, Span(f"  {printable(model.host)}")), (lost if is_stale else Span("connecting", "yellow"),)]
    # Whole seconds, because tenths would flicker.
    stale_mark = " (old)" if is_stale else ""
    age = Span(f"seen {int(model.age_s or 0)}s ago{stale_mark}", "yellow" if is_stale else "dim")
    where = Span(printable(f"  node {status['node']['name']}  cluster {status['network']['name']}  "))
    return [
        (title, where, *(() if model.pane is Pane.APPS else _quorum(status)), age),
        (lost,) if is_stale else headline(model),
    ]


def _quorum(status: Status) -> Line:
    voters, peers, has_quorum = status["state"]["voters"], status["peers"], status["state"]["has_quorum"]
    online, tolerance = sum(voter["online"] for voter in voters), status["network"].get("tolerance")
    return (
        Span(f"quorum {online}/{len(voters)} {'ok' if has_quorum else 'LOST'}", "green" if has_quorum else "red"),
        Span(f"  may fail {tolerance['failure_count_now']}, lie {tolerance['byzantine_count_now']}" if tolerance else ""),
        Span(f"  peers {sum(peer['connected'] for peer in peers)}/{len(peers)}  "),
    )


def _lists(model: Model, width: int, line_count: int) -> list[Line]:
    counts = {pane: len(rows_of(model, pane)) for pane in (Pane.NODES, Pane.VMS)}
    node_lines, vm_lines, event_lines = _share(line_count, counts[Pane.NODES], counts[Pane.VMS])
    return [
        *_pane(model, Pane.NODES, "Nodes", _NODE_COLS, _node_style, width, node_lines),
        *_pane(model, Pane.VMS, "VMs", _VM_COLS, _vm_style, width, vm_lines),
        *_pane(model, Pane.EVENTS, "Events", _EVENT_COLS, _event_style, width, event_lines),
    ]


def _listing(model: Model, width: int, line_count: int) -> list[Line]:
    head: list[Line] = [(Span(printable(line)),) for line in model.listing.head[: line_count // 2]]
    if not model.listing.titles:
        return head or [(Span("loading", "dim"),)]
    columns = [_Col(title, width // 4) for title in model.listing.titles]
    return [
        *head,
        *_pane(model, model.pane, model.pane.name.capitalize(), columns, lambda _: "", width, line_count - len(head)),
    ]


def _share(line_count: int, node_count: int, vm_count: int) -> tuple[int, int, int]:
    """Divide the available lines among the three panes, headings included. Lines that one does not need go to the next."""
    nodes = min(node_count or 1, max(1, line_count // 5)) + 2
    events_least = max(3, line_count // 4)
    vms = min(vm_count or 1, max(1, line_count - nodes - events_least - 2)) + 2
    return nodes, vms, max(0, line_count - nodes - vms)


def _pane(
    model: Model,
    pane: Pane,
    title: str,
    columns: Sequence[_Col],
    style_of: Callable[[Record], str],
    width: int,
    line_count: int,
) -> list[Line]:
    if line_count <= 0:
        return []
    rows = rows_of(model, pane)
    is_active = model.pane is pane
    cursor = cursor_of(model, pane)
    capacity = max(0, line_count - 2)
    first = max(0, min(cursor - capacity + 1, len(rows) - capacity)) if cursor >= capacity else 0
    shown = rows[first : first + capacity]
    count = f"{len(rows)}" if len(rows) <= capacity or not capacity else f"{first + 1}-{first + len(shown)} of {len(rows)}"
    filtered = f" matching {model.filter!r}" if model.filter else ""
    head = f"{'▸' if is_active else ' '} {pane.value} {title} ({count}{filtered}) "
    lines: list[Line] = [(Span(head + "─" * max(0, width - len(head)), "bold" if is_active else "dim"),)]
    texts = [cells_of(model, pane, row) for row in shown]
    visible = [
        index
        for index, column in enumerate(columns)
        if width >= column.from_width and (not column.is_optional or any(line[index] for line in texts))
    ]
    cells = [[printable(line[index]) for index in visible] for line in texts]
    widths = [
        min(columns[index].width_max, max([len(columns[index].title), *[len(line[at]) for line in cells]]))
        for at, index in enumerate(visible)
    ]
    # The last column takes the remaining width, and ends in an ellipsis if truncated.
    widths[-1] = max(1, min(widths[-1], width - 2 - sum(widths[:-1]) - len(_GAP) * (len(widths) - 1)))
    lines.append((Span("  " + _row([columns[index].title for index in visible], widths), "dim"),))
    for offset, (row, line) in enumerate(zip(shown, cells, strict=True)):
        is_selected = is_active and first + offset == cursor
        lines.append(
            _row_line(line, widths, style_of(row), is_selected=is_selected, is_marked=row.get("vm_id") in model.marked)
        )
    if not rows:
        lines.append((Span("  nothing here" + (" matches" if model.filter else " yet"), "dim"),))
    return lines[:line_count] + [()] * (line_count - len(lines))


def _row(cells: Sequence[str], widths: Sequence[int]) -> str:
    return _GAP.join(f"{crop(cell, width):<{width}}" for cell, width in zip(cells, widths, strict=True))


def _row_line(cells: Sequence[str], widths: Sequence[int], style: str, *, is_selected: bool, is_marked: bool) -> Line:
    """Render a row. Its second cell (state, phase or verb) is coloured; the selected row is marked and in reverse video."""
    mark = "*" if is_marked else " "
    if is_selected:
        return (Span(">" + mark + _row(cells, widths), "reverse"),)
    before = " " + mark + _row(cells[:1], widths[:1]) + _GAP
    return (
        Span(before),
        Span(_row(cells[1:2], widths[1:2]), style),
        Span(_GAP + _row(cells[2:], widths[2:]) if len(cells) > 2 else ""),
    )


def _details(model: Model, width: int, line_count: int) -> list[Line]:
    lines = detail_lines(model)
    shown = lines[model.scroll : model.scroll + line_count - 1]
    head = f"Details (lines {model.scroll + 1}-{model.scroll + len(shown)} of {len(lines)})"
    return [(Span(head, "bold"),), *_text_lines(model, shown, width)]


def _logs(model: Model, width: int, line_count: int) -> list[Line]:
    lines = model.log_lines[:-1] if model.log_lines and not model.log_lines[-1] else model.log_lines
    end = max(0, len(lines) - model.scroll)
    shown = lines[max(0, end - line_count + 1) : end]
    place = "following" if model.scroll == 0 else f"{model.scroll} lines above the end"
    note = f", {printable(model.log_note)}" if model.log_note else ""
    return [
        (Span(f"Log of {printable(model.log_name)} ({place}{note})", "bold"),),
        *_text_lines(model, shown, width)[1 - line_count :],
    ]


def _text_lines(model: Model, lines: Sequence[str], width: int) -> list[Line]:
    shown: list[Line] = []
    for line in lines:
        rest = printable(line[:WRAPPED_LENGTH_MAX])
        while model.is_wrapped and len(part := cut_cells(rest[:width], width)) < len(rest):
            shown.append((Span(part),))
            rest = rest[len(part) :]
        shown.append((Span(rest),))
    return shown


def _footer(model: Model) -> Line:
    if model.prompt_text is not None:
        command = model.command
        question = f"{command.verb} {command.name}? Type {command.confirmation}, then Enter" if command else "go to"
        return (
            Span(f"{printable(question)}: ", "bold"),
            Span(printable(model.prompt_text) + "▏"),
            Span("   Esc cancels", "dim"),
        )
    if model.is_typing:
        return (Span("filter: ", "bold"), Span(printable(model.filter) + "▏"), Span("   Enter applies  Esc clears", "dim"))
    if model.view is View.HELP:
        keys = [("?", "back"), ("q", "quit")]
    elif model.view is not View.LISTS:
        wrap = [("G", "follow"), ("w", "wrap"), ("t", "times")] if model.view is View.LOGS else [("w", "wrap")]
        keys = [("Esc", "back"), ("j/k", "scroll"), *wrap, ("?", "help"), ("q", "quit")]
    else:
        panes = ("1-7", "more") if model.pane is Pane.APPS else ("0-7", "panes")
        keys = [("q", "quit"), ("?", "help"), panes, ("j/k", "move"), ("/", "filter")]
        keys += [("Esc", "clear filter")] if model.filter else []
        keys += [("Enter", "details")] if rows_of(model, model.pane) else []
        keys += [("l", "log")] if selected_vm(model) is not None else []
        keys += [("^R", "refresh")]
    return tuple(span for key, text in keys for span in (Span(key, "bold"), Span(f" {text}  ")))


def _node_style(node: Record) -> str:
    return "green" if node.get("live") else "red"


def _vm_style(vm: Record) -> str:
    return PHASE_STYLES.get(shown_state(cast("ShownVm", vm)), "")


def _event_style(event: Record) -> str:
    return {"vm.ready": "green", "vm.failed": "red"}.get(str(event.get("verb", "")), "")
