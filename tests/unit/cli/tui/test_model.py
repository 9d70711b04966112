from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from formation.cli.tui.keys import parse_keys
from formation.cli.tui.model import (
    EVENT_COUNT_MAX,
    Action,
    Model,
    Pane,
    View,
    VmCommand,
    cursor_of,
    press,
    rows_of,
    selected,
    selected_vm,
    with_event,
    with_log,
    with_poll,
)
from tests.unit.cli.fake_node import FakeNode, vm_record


def _vm(name: str, letter: str, phase: str = "running") -> dict[str, Any]:
    return vm_record("vm-" + letter * 16, name, phase=phase)


def _model() -> Model:
    vms = (_vm("web", "a"), _vm("db", "b", "failed"), _vm("cache", "c"))
    return with_poll(
        Model(pane=Pane.VMS), status={"node": {"name": "n1"}}, nodes=tuple(FakeNode(Path("unused")).nodes()), vms=vms
    )


def _pressed(model: Model, *keys: str) -> Model:
    for key in keys:
        model, _ = press(model, key)
    return model


def test_vms_are_sorted_and_the_cursor_stays_in_the_list() -> None:
    model = _model()
    assert [vm["spec"]["name"] for vm in rows_of(model, Pane.VMS)] == ["cache", "db", "web"]
    assert cursor_of(_pressed(model, "j", "j", "j", "j"), Pane.VMS) == 2
    assert cursor_of(_pressed(model, "j", "k", "k", "up"), Pane.VMS) == 0
    assert cursor_of(_pressed(model, "G"), Pane.VMS) == 2
    assert cursor_of(_pressed(model, "G", "g"), Pane.VMS) == 0


def test_cursor_stays_in_a_list_that_shrinks() -> None:
    model = with_poll(_pressed(_model(), "G"), status={}, nodes=(), vms=(_vm("web", "a"),))
    assert selected(model) is not None


def test_keys_select_the_pane() -> None:
    assert _pressed(_model(), "1").pane is Pane.NODES
    assert _pressed(_model(), "tab").pane is Pane.EVENTS
    assert _pressed(_model(), "7", "tab").pane is _pressed(_model(), "0").pane is Model().pane is Pane.APPS
    assert _pressed(_model(), "[", "[", "[").pane is Pane.LANES
    assert _pressed(_model(), *":im", "enter").pane is Pane.IMAGES


def test_the_keys_for_vms_work_among_the_apps() -> None:
    """The VMs of apps come first, in the order of the screen."""
    model = replace(_model(), pane=Pane.APPS, overview={"apps": [{"vms": {"vm-" + "a" * 16: {}}}]})
    assert [vm["spec"]["name"] for vm in rows_of(model, Pane.APPS)] == ["web", "cache", "db"]
    assert _pressed(model, "j", "l").log_name == "cache"
    assert _pressed(model, " ", " ", "S").command.vm_ids == ("vm-" + "c" * 16, "vm-" + "a" * 16)


def test_a_filter_is_typed_and_cleared() -> None:
    """While a filter is typed, every key is text. `!` inverts the filter, and Escape clears it."""
    model = _pressed(_model(), "/", "w", "q", "backspace", "e")
    assert (model.filter, model.is_typing) == ("we", True)
    assert [vm["spec"]["name"] for vm in rows_of(model, Pane.VMS)] == ["web"]
    inverse = _pressed(_model(), "/", *"!failed", "enter")
    assert [vm["spec"]["name"] for vm in rows_of(inverse, Pane.VMS)] == ["cache", "web"]
    assert _pressed(inverse, "escape").filter == ""
    assert _pressed(model, "escape").filter == ""


def test_keys_request_quit_and_refresh() -> None:
    model = _model()
    assert press(model, "q")[1] is Action.QUIT
    assert press(model, "ctrl-c")[1] is Action.QUIT
    assert press(replace(model, is_typing=True), "ctrl-c")[1] is Action.QUIT
    assert press(model, "ctrl-r")[1] is Action.REFRESH
    assert press(model, "x") == (model, Action.NONE)


def test_a_command_needs_confirmation_and_keeps_its_target() -> None:
    """The target stays fixed when the list changes. Read-only mode does not prompt at all."""
    asked = with_poll(_pressed(_model(), "j", "ctrl-d"), status={}, nodes=(), vms=(_vm("web", "a"),))
    for wrong in ("", "y", "web"):
        assert press(_pressed(asked, *wrong), "enter")[1] is Action.NONE
    assert press(_pressed(asked, *"db"), "escape")[1] is Action.NONE
    model, action = press(_pressed(asked, *"db"), "enter")
    assert (action, model.command) == (Action.RUN, VmCommand(verb="delete", vm_ids=("vm-" + "b" * 16,), name="db"))
    reading = replace(_model(), is_read_only=True)
    assert all(press(reading, key) == (reading, Action.NONE) for key in ("s", "c", "S", "r", "ctrl-d"))


def test_a_command_applies_to_all_visible_marked_vms() -> None:
    """A shell opens only on the VM under the cursor. Running the command or pressing Escape clears the marks."""
    marked = _pressed(_model(), " ", " ")
    model, action = press(_pressed(marked, "ctrl-d", *"2 VMs"), "enter")
    both = VmCommand(verb="delete", vm_ids=("vm-" + "c" * 16, "vm-" + "b" * 16), name="2 VMs")
    assert (action, model.command, model.marked) == (Action.RUN, both, frozenset())
    for keys, name in (
        (("/", *"cache", "enter", "S"), "cache"),
        (("s",), "web"),
        (("escape", "S"), "web"),
        (("k", " ", "S"), "cache"),
    ):
        command = _pressed(marked, *keys).command
        assert command is not None
        assert command.name == name


def test_toggling_timestamps_reopens_the_log() -> None:
    """The timestamps come from the VM's node."""
    model, action = press(with_log(_pressed(_model(), "l"), "one\n"), "t")
    assert (action, model.is_timed, model.log_lines) == (Action.OPEN_LOGS, True, ())


def test_l_opens_the_log_of_the_selected_vm() -> None:
    """Selecting an event selects its VM. A node has no log here."""
    model, action = press(_pressed(_model(), "j"), "l")
    assert (action, model.view, model.log_name) == (Action.OPEN_LOGS, View.LOGS, "db")
    model = with_log(with_log(model, "one\r\ntw"), "o\n")
    assert model.log_lines == ("one", "two", "")
    model = with_log(with_log(model, "\x1b[1;32mgreen\x1b[0m \x1b[6"), "n\x1b]0;title\x07end")
    assert model.log_lines[-1] == "green end"
    assert _pressed(model, "escape").view is View.LISTS
    event = {"object_id": "vm-" + "a" * 16, "verb": "vm.ready", "position": 1}
    vm = selected_vm(_pressed(with_event(_model(), event), "3"))
    assert vm is not None
    assert vm["spec"]["name"] == "web"
    assert press(_pressed(_model(), "1"), "l")[1] is Action.NONE


def test_details_and_help_return_to_the_previous_view() -> None:
    details = _pressed(_model(), "enter")
    assert details.view is View.DETAILS
    assert _pressed(details, "?", "?").view is View.DETAILS
    assert _pressed(details, "?", "escape", "escape").view is View.LISTS
    assert _pressed(details, "j", "j", "k").scroll == 1


def test_events_are_bounded_and_the_cursor_stays_on_its_event() -> None:
    model = _model()
    for position in range(EVENT_COUNT_MAX + 10):
        model = with_event(model, {"position": position, "verb": "vm.ready", "at_ms": position})
        model = with_event(model, {"position": position, "verb": "vm.ready", "at_ms": position, "level": "certified"})
    assert len(model.events) == EVENT_COUNT_MAX
    model = _pressed(model, "3", "j", "j")
    before = selected(model)
    assert selected(with_event(model, {"position": 9999, "verb": "vm.ready", "at_ms": 9999})) == before


@pytest.mark.parametrize(
    ("verb", "level", "void", "is_told"),
    [
        ("vm.ready", "observed", "", True),
        ("vm.claimed", "observed", "", False),
        ("vm.claimed", "certified", "", False),
        ("vm.claimed", "final", "", True),
        ("vm.claimed", "final", "held by another", True),
        ("of.a.newer.node", "observed", "", True),
    ],
)
def test_an_ordered_event_is_shown_only_when_final(verb: str, level: str, void: str, is_told: bool) -> None:
    """A claim that is only certified has not taken effect yet."""
    model = with_event(_model(), {"position": 1, "verb": verb, "at_ms": 1, "level": level, "void": void})
    assert bool(model.events) is is_told


def test_input_bytes_are_parsed_into_keys() -> None:
    assert parse_keys(b"jk\x1b[A\x1bOB\x1b[5~") == ["j", "k", "up", "down", "page-up"]
    assert parse_keys(b"\x1b") == ["escape"]
    assert parse_keys(b"\x1b\x1b") == ["escape", "escape"]
    assert parse_keys(b"\x03\x12\t\r\x7f") == ["ctrl-c", "ctrl-r", "tab", "enter", "backspace"]
    assert parse_keys("ü/".encode()) == ["ü", "/"]
    assert parse_keys(b"\x1b[1;5Zq\x1b[99\x01") == ["q"]
    assert parse_keys(b"\x1bx\xff\x01q") == ["q"]
