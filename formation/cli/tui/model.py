"""The TUI's state, and how keys and updates change it. No I/O."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import Any, cast

from formation.api.node import ShownNode, Status
from formation.api.overview import Overview
from formation.api.vms import ShownVm
from formation.cli.actions.copy_columns import copy_cell
from formation.cli.actions.tracker import port_texts, short_id
from formation.cli.actions.usage_columns import cpu_cell, disks_cell, memory_cell
from formation.cli.actions.vm_columns import cpu_limit_cell, memory_limit_cell, nested_order
from formation.cli.events import clock_text, event_detail, event_key, has_happened, is_lease_renewal
from formation.cli.framework.output import to_yaml
from formation.client.vms.condition import app_of, reason_of, shown_state

Record = Mapping[str, Any]

# About as many as a user scrolls through; `formation events` shows older ones.
EVENT_COUNT_MAX = 500
LOG_LINE_COUNT_MAX = 1000
# An event is reported once per level (observed, certified), with few other events in between.
_TWICE_WITHIN_COUNT = 100
# Control sequences (ECMA-48 section 5.4) in guest output, which must not affect this screen.
_ESCAPES = re.compile(r"\x1b(\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b\n]*(\x07|\x1b\\)|[@-Z^_])")
# The maximum length of a VM name.
TYPED_LENGTH_MAX = 63


class Pane(Enum):
    """The panes; each value is the key that selects the pane."""

    APPS = 0
    """Its rows are the VMs, grouped by app."""
    NODES = 1
    VMS = 2
    EVENTS = 3
    IMAGES = 4
    NETWORKS = 5
    PEERS = 6
    LANES = 7


CLUSTER_PANES = (Pane.NODES, Pane.VMS, Pane.EVENTS)
"""These share one screen."""
_VM_PANES = (Pane.APPS, Pane.VMS)


class View(Enum):
    """The view that fills the screen."""

    LISTS = auto()
    DETAILS = auto()
    LOGS = auto()
    HELP = auto()


class Action(Enum):
    """What the main loop must do after a key press."""

    NONE = auto()
    QUIT = auto()
    REFRESH = auto()
    OPEN_LOGS = auto()
    RUN = auto()
    """Run the command in `Model.command`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Listing:
    """A full-screen list."""

    head: tuple[str, ...] = ()
    """Lines shown above the table."""
    titles: tuple[str, ...] = ()
    rows: tuple[Record, ...] = ()
    """Each row has its `cells`, and the full record under `whole`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class VmCommand:
    """A `formation vm` subcommand and its targets. They are fixed at the key press, because rows move afterwards."""

    verb: str
    vm_ids: tuple[str, ...]
    name: str
    """The VM's name, or a count such as `3 VMs`."""

    @property
    def confirmation(self) -> str:
        """The text that the user must type to confirm; empty if no confirmation is needed."""
        return {"delete": self.name, "stop": "y", "restart": "y"}.get(self.verb, "")


@dataclass(frozen=True, slots=True, kw_only=True)
class Model:
    """Everything that the screen shows."""

    host: str = ""
    status: Status | None = None
    overview: Overview | None = None
    nodes: tuple[ShownNode, ...] = ()
    vms: tuple[ShownVm, ...] = ()
    events: tuple[Record, ...] = ()
    """Oldest first."""
    error: str = ""
    """Why the last poll failed; empty if it succeeded."""
    age_s: float | None = None
    """Time since the last successful poll; None before the first."""
    pane: Pane = Pane.APPS
    listing: Listing = Listing()
    """The active pane's rows, if it is a full-screen list."""
    names: Mapping[str, str] = field(default_factory=dict)
    """Node and VM names by id."""
    sort_key: str = "N"
    is_read_only: bool = False
    marked: frozenset[str] = frozenset()
    """Ids of the marked VMs."""
    command: VmCommand | None = None
    prompt_text: str | None = None
    """Text typed at the prompt: the confirmation for `command`, or else a pane name."""
    cursors: tuple[int, ...] = (0,) * len(Pane)
    """The selected row of each pane; for events, 0 is the newest."""
    filter: str = ""
    is_typing: bool = False
    """The filter is being typed."""
    view: View = View.LISTS
    before_help: View = View.LISTS
    scroll: int = 0
    """In details, the first visible line; in logs, the number of lines above the end."""
    log_vm: str = ""
    log_name: str = ""
    log_lines: tuple[str, ...] = ()
    log_note: str = ""
    is_timed: bool = False
    """Whether logs show timestamps."""
    is_wrapped: bool = False
    """Whether long lines wrap in logs and details."""


def press(model: Model, key: str) -> tuple[Model, Action]:
    """Apply a key press, and return the new model with the action for the main loop.

    Keys are single characters or names: `up`, `down`, `left`, `right`, `page-up`, `page-down`, `home`, `end`, `enter`,
    `escape`, `tab`, `backspace`, `ctrl-c`, `ctrl-d`, `ctrl-r`.
    """
    if key == "ctrl-c":
        return model, Action.QUIT
    if model.prompt_text is not None:
        return _prompt_key(model, model.prompt_text, key)
    if model.is_typing:
        return _typed(model, key), Action.NONE
    if key == "q":
        return model, Action.QUIT
    if key == "ctrl-r":
        return model, Action.REFRESH
    if key == "?":
        if model.view is View.HELP:
            return replace(model, view=model.before_help), Action.NONE
        return replace(model, view=View.HELP, before_help=model.view), Action.NONE
    if key == "t" and model.view is View.LOGS:
        return replace(model, is_timed=not model.is_timed, scroll=0, log_lines=(), log_note="opening"), Action.OPEN_LOGS
    if model.view is not View.LISTS:
        return _pressed_in_view(model, key), Action.NONE
    return _pressed_in_lists(model, key)


def with_poll(
    model: Model, *, status: Status, nodes: tuple[ShownNode, ...], vms: tuple[ShownVm, ...], overview: Overview | None = None
) -> Model:
    """Apply a successful poll, keeping each cursor within its list."""
    ordered = tuple(sorted(vms, key=lambda vm: (_SORTED_BY[model.sort_key](vm), app_of(vm), vm["spec"]["name"], vm["vm_id"])))
    named = tuple(sorted(nodes, key=lambda node: node["name"]))
    names = {node["node_id"]: node["name"] for node in nodes} | {vm["vm_id"]: vm["spec"]["name"] for vm in vms}
    return _clamped(replace(model, status=status, overview=overview, nodes=named, vms=ordered, names=names, error="", age_s=0))


def with_listing(model: Model, pane: Pane, listing: Listing) -> Model:
    """Apply a fetched listing, unless the user has switched to another pane."""
    return _clamped(replace(model, listing=listing)) if pane is model.pane else model


def with_event(model: Model, event: Record) -> Model:
    """Add an event once, when it takes effect, and skip lease renewals. A cursor below the newest stays on its event."""
    key = event_key(event)  # type: ignore[arg-type]
    if is_lease_renewal(event) or not has_happened(event):  # type: ignore[arg-type]
        return model
    if any(event_key(known) == key for known in model.events[-_TWICE_WITHIN_COUNT:]):  # type: ignore[arg-type]
        return model
    events = (*model.events, event)[-EVENT_COUNT_MAX:]
    model = replace(model, events=events)
    is_pushed = cursor_of(model, Pane.EVENTS) > 0
    return _moved(model, Pane.EVENTS, int(_passes(event_cells(model, event), model.filter))) if is_pushed else model


def with_log(model: Model, text: str) -> Model:
    """Append text to the open log, continuing an unfinished last line."""
    joined = (model.log_lines[-1] if model.log_lines else "") + text.replace("\r\n", "\n").replace("\r", "\n")
    joined = _ESCAPES.sub("", joined)
    lines = (*model.log_lines[:-1], *joined.split("\n"))
    return replace(model, log_lines=lines[-LOG_LINE_COUNT_MAX:])


def vms_of(model: Model, pane: Pane) -> tuple[ShownVm, ...]:
    """Return the VMs that match the filter. In the apps pane, they are in the order of their apps."""
    apps = model.overview["apps"] if model.overview and pane is Pane.APPS else []
    ranks = {vm_id: rank for rank, app in enumerate(apps) for vm_id in app["vms"]}
    found = [vm for vm in model.vms if not model.filter or _passes(vm_cells(vm), model.filter)]
    if apps:
        found.sort(key=nested_order)
    return tuple(sorted(found, key=lambda vm: ranks.get(vm["vm_id"], len(apps))))


def rows_of(model: Model, pane: Pane) -> tuple[Record, ...]:
    """Return a pane's rows that match the filter. Events are ordered newest first."""
    if pane in _VM_PANES:
        return vms_of(model, pane)
    rows = model.nodes if pane is Pane.NODES else model.events[::-1] if pane is Pane.EVENTS else model.listing.rows
    return tuple(row for row in rows if _passes(cells_of(model, pane, row), model.filter)) if model.filter else rows


def cells_of(model: Model, pane: Pane, row: Record) -> tuple[str, ...]:
    """Return the cell texts of a row."""
    if pane is Pane.NODES:
        return node_cells(cast("ShownNode", row))
    if pane in _VM_PANES:
        return vm_cells(cast("ShownVm", row))
    return event_cells(model, row) if pane is Pane.EVENTS else tuple(row["cells"])


def cursor_of(model: Model, pane: Pane) -> int:
    """Return the index of a pane's selected row."""
    return model.cursors[pane.value]


def selected(model: Model) -> Record | None:
    """Return the active pane's selected row."""
    rows = rows_of(model, model.pane)
    at = cursor_of(model, model.pane)
    return rows[at] if at < len(rows) else None


def selected_vm(model: Model) -> ShownVm | None:
    """Return the selected VM, or the VM that the selected event is about."""
    row = selected(model)
    if row is None or model.pane not in (*_VM_PANES, Pane.EVENTS):
        return None
    vm_id = row.get("vm_id") or row.get("object_id")
    return next((vm for vm in model.vms if vm["vm_id"] == vm_id), None)


def node_cells(node: ShownNode) -> tuple[str, ...]:
    """Return the cells for a node: name, liveness, VM count, vCPUs, memory, hypervisor and id."""
    promised, capacity = node["promised"], node["capacity"]
    return (
        node["name"],
        "live" if node["live"] else f"SILENT {node['silent_s']:.0f}s",
        f"{node['vms']} VMs",
        f"{promised.get('cpu_millis', 0) / 1000 or promised['vcpus']}/{capacity['vcpus']} vCPU",
        f"{promised['memory_mib']}/{capacity['memory_mib']}MiB",
        node["hypervisor"] or "no VMs",
        short_id(node["node_id"]),
    )


def vm_cells(vm: ShownVm) -> tuple[str, ...]:
    """Return the cells for a VM: name, phase, app, node, image, size, use, copy, ports and reason."""
    spec = vm["spec"]
    return (
        spec["name"],
        shown_state(vm),
        app_of(vm),
        vm["node"] or "-",
        spec["image_name"],
        f"{cpu_limit_cell(spec)}x{memory_limit_cell(spec)}".replace("autoxauto", "auto"),
        cpu_cell(vm.get("use")),
        memory_cell(vm.get("use")),
        disks_cell(vm.get("use")),
        copy_cell(vm.get("copies")),
        ", ".join(port_texts(vm)),
        reason_of(vm),
    )


def event_cells(model: Model, event: Record) -> tuple[str, ...]:
    """Return the cells for an event: time, verb, object, node and detail."""
    at_ms = event.get("at_ms")
    object_id, node_id = str(event.get("object_id", "")), str(event.get("node_id", ""))
    return (
        clock_text(at_ms)[:8] if isinstance(at_ms, int) else "",
        str(event.get("verb", "")),
        model.names.get(object_id) or short_id(object_id),
        model.names.get(node_id) or short_id(node_id),
        event_detail(event),  # type: ignore[arg-type]
    )


def detail_lines(model: Model) -> tuple[str, ...]:
    """Return the selected record as lines of YAML."""
    row = selected(model)
    return tuple(to_yaml(dict(row.get("whole", row))).split("\n")) if row is not None else ("nothing is selected",)


def _pressed_in_lists(model: Model, key: str) -> tuple[Model, Action]:
    if key in _PANES:
        return _turned(model, _PANES[key])
    if key in _TURNS:
        return _turned(model, Pane((model.pane.value + _TURNS[key]) % len(Pane)))
    if key in _MOVES:
        return _moved(model, model.pane, _MOVES[key]), Action.NONE
    if key in _SORTED_BY:
        return replace(model, sort_key=key), Action.REFRESH
    if key == ":":
        return replace(model, command=None, prompt_text=""), Action.NONE
    if key == "/":
        return replace(model, is_typing=True), Action.NONE
    if key == "escape":
        return _clamped(replace(model, filter="", marked=frozenset())), Action.NONE
    if key in ("enter", "d", "y") and selected(model) is not None:
        return replace(model, view=View.DETAILS, scroll=0), Action.NONE
    vm = selected_vm(model)
    if key == " " and vm is not None and model.pane in _VM_PANES:
        return _moved(replace(model, marked=model.marked ^ {vm["vm_id"]}), model.pane, 1), Action.NONE
    if key in _VERBS and vm is not None and not model.is_read_only:
        command = _vm_command(model, _VERBS[key], vm)
        if command.confirmation:
            return replace(model, command=command, prompt_text=""), Action.NONE
        return replace(model, command=command), Action.RUN
    if key == "l" and vm is not None:
        opened = replace(model, view=View.LOGS, scroll=0, log_vm=vm["vm_id"], log_lines=(), log_note="opening")
        return replace(opened, log_name=vm["spec"]["name"]), Action.OPEN_LOGS
    return model, Action.NONE


def _vm_command(model: Model, verb: str, selected_vm: ShownVm) -> VmCommand:
    """Target the marked VMs that the filter shows, or else the selected one. exec and console always use the selected one."""
    vms = [vm for vm in vms_of(model, Pane.VMS) if vm["vm_id"] in model.marked]
    if not vms or verb in ("exec", "console"):
        vms = [selected_vm]
    name = vms[0]["spec"]["name"] if len(vms) == 1 else f"{len(vms)} VMs"
    return VmCommand(verb=verb, vm_ids=tuple(vm["vm_id"] for vm in vms), name=name)


def _pressed_in_view(model: Model, key: str) -> Model:
    if key == "w":
        return replace(model, is_wrapped=not model.is_wrapped)
    if key in ("escape", "left", "h") or (key == "enter" and model.view is View.DETAILS):
        return replace(model, view=model.before_help if model.view is View.HELP else View.LISTS, scroll=0)
    if key not in _MOVES or model.view is View.HELP:
        return model
    # Details scroll down from their top; logs scroll up from their end.
    if model.view is View.DETAILS:
        top = max(0, len(detail_lines(model)) - 1)
        return replace(model, scroll=min(top, max(0, model.scroll + _MOVES[key])))
    return replace(model, scroll=min(max(0, len(model.log_lines) - 1), max(0, model.scroll - _MOVES[key])))


_PANES = {str(pane.value): pane for pane in Pane}
_TURNS = {"tab": 1, "]": 1, "[": -1}
_VERBS = {"s": "exec", "c": "console", "S": "stop", "r": "restart", "ctrl-d": "delete"}
_SORTED_BY: Mapping[str, Callable[[ShownVm], str]] = {"N": lambda _: "", "P": shown_state, "O": lambda vm: vm["node"]}
"""What each key sorts VMs by; ties are sorted by app and name."""
_PAGE = 10
_FAR = 1_000_000
_MOVES = {
    "j": 1,
    "down": 1,
    "k": -1,
    "up": -1,
    "page-down": _PAGE,
    "page-up": -_PAGE,
    "g": -_FAR,
    "home": -_FAR,
    "G": _FAR,
    "end": _FAR,
}


def _turned(model: Model, pane: Pane) -> tuple[Model, Action]:
    return replace(model, pane=pane, listing=Listing()), Action.REFRESH


def _moved(model: Model, pane: Pane, by: int) -> Model:
    cursors = list(model.cursors)
    cursors[pane.value] += by
    return _clamped(replace(model, cursors=tuple(cursors)))


def _prompt_key(model: Model, prompt_text: str, key: str) -> tuple[Model, Action]:
    if key not in ("enter", "escape"):
        return replace(model, prompt_text=_edited(prompt_text, key)), Action.NONE
    model = replace(model, prompt_text=None)
    if key == "escape" or not prompt_text:
        return model, Action.NONE
    if model.command is not None:
        is_confirmed = prompt_text == model.command.confirmation
        return (replace(model, marked=frozenset()), Action.RUN) if is_confirmed else (model, Action.NONE)
    return _turned(model, next((pane for pane in Pane if pane.name.startswith(prompt_text.upper())), model.pane))


def _typed(model: Model, key: str) -> Model:
    if key == "enter":
        return replace(model, is_typing=False)
    if key == "escape":
        return _clamped(replace(model, is_typing=False, filter=""))
    return _clamped(replace(model, filter=_edited(model.filter, key)))


def _edited(text: str, key: str) -> str:
    if key == "backspace":
        return text[:-1]
    return (text + key)[:TYPED_LENGTH_MAX] if len(key) == 1 and key.isprintable() else text


def _clamped(model: Model) -> Model:
    cursors = (cursor_of(model, pane) and min(cursor_of(model, pane), len(rows_of(model, pane)) - 1) for pane in Pane)
    return replace(model, cursors=tuple(max(0, cursor) for cursor in cursors))


def _passes(cells: tuple[str, ...], wanted: str) -> bool:
    """Return whether any cell contains the text; `!text` inverts the match."""
    if not wanted or wanted == "!":
        return True
    text = " ".join(cells).lower()
    return wanted[1:].lower() not in text if wanted.startswith("!") else wanted.lower() in text
