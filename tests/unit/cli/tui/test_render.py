"""Golden screens are in `screens/`. FORMATION_REWRITE_SCRIPTS=1 regenerates them."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from formation.cli.tui.lines import Line
from formation.cli.tui.model import Model, Pane, View, press, with_event, with_log, with_poll
from formation.cli.tui.render import render
from tests.unit.cli.fake_node import NODE_2, FakeNode, vm_record

_SCREENS = Path(__file__).parent / "screens"
_APP = {
    "name": "shop",
    "state": {"tone": "bad", "text": "degraded", "hint": ""},
    "vms": {
        "vm-" + letter * 16: {"text": text, "tone": tone}
        for letter, text, tone in (("a", "running", "good"), ("b", "failed", "bad"))
    },
    "urls": [{"url": "http://192.168.1.20:8080/", "remark": "on the LAN also shop.local:8080"}],
    "copy": {"tone": "good", "text": "12 s ago, on n2 (current)", "hint": ""},
    "backup": {"tone": "busy", "text": "none", "hint": "formation backup target add NAME LOCATION"},
    "use": {
        "step_s": 30,
        "cpu_percent": [*range(60), *[None] * 20, *[3] * 40],
        "memory_bytes": [100 << 20] * 119 + [None],
        "disk_bytes": [None] * 120,
    },
}
_OVERVIEW = {"summary": {"tone": "bad", "text": "1 problem to fix", "hint": "0 of 1 app running"}, "apps": [_APP]}


@pytest.fixture
def model(monkeypatch: pytest.MonkeyPatch) -> Model:
    monkeypatch.setenv("TZ", "UTC")
    fake = FakeNode(Path("unused"))
    web = vm_record("vm-" + "a" * 16, "web", phase="running")
    db = vm_record("vm-" + "b" * 16, "db", phase="failed") | {
        "reason": "the hypervisor exited with status 1: no space left on device"
    }
    cache = vm_record("vm-" + "c" * 16, "cache", phase="booting")
    shown = with_poll(
        Model(host="/run/n.sock", pane=Pane.VMS),
        status=fake.status(),
        nodes=tuple(fake.nodes()),
        vms=(web, db, cache),
        overview=_OVERVIEW,
    )
    for position, verb in enumerate(("vm.claimed", "vm.scheduled", "vm.created", "vm.booted", "vm.ready"), start=1):
        event = {
            "position": position,
            "level": "final" if verb == "vm.claimed" else "certified",
            "verb": verb,
            "object_id": "vm-" + "a" * 16,
            "node_id": NODE_2,
            "at_ms": 1_700_000_000_000 + 1000 * position,
            "fields": {"why": "n2 has capacity"} if verb == "vm.claimed" else {},
        }
        shown = with_event(shown, event)
    return shown


def _to_text(lines: list[Line]) -> str:
    return "\n".join("".join(span.text for span in line).rstrip() for line in lines)


def _many(model: Model) -> Model:
    vms = tuple(vm_record(f"vm-{i:016d}", f"web-{i:02d}", phase="running") for i in range(40))
    nodes = tuple(FakeNode(Path("unused")).nodes()[0] | {"name": f"n{i:02d}"} for i in range(12))
    model = with_poll(model, status=model.status, nodes=nodes, vms=vms)
    for _ in range(25):
        model, _ = press(model, "j")
    return model


def _variants(model: Model) -> dict[str, tuple[Model, int, int]]:
    log = with_log(replace(model, view=View.LOGS, log_name="web"), "".join(f"line {i}\n" for i in range(100)))
    apps = replace(model, pane=Pane.APPS)
    warnings = [{"kind": "service", "text": "db is down: " + "a long reason, " * 6, "hint": "formation logs db"}] * 5
    return {
        "apps_80x24": (apps, 80, 24),
        "apps_warnings_80x24": (replace(apps, status=model.status and model.status | {"warnings": warnings}), 80, 24),
        "apps_older_node_80x24": (_many(apps), 80, 24),
        "lists_80x24": (model, 80, 24),
        "lists_140x40": (model, 140, 40),
        "lists_40x10": (model, 40, 10),
        "marked_80x24": (press(press(press(model, " ")[0], " ")[0], "ctrl-d")[0], 80, 24),
        "wrapped_40x10": (press(with_log(log, "a long line, " * 5 + "漢字" * 12 + " the end\n"), "w")[0], 40, 10),
        "many_80x24": (_many(model), 80, 24),
        "events_80x24": (replace(model, pane=Pane.EVENTS), 80, 24),
        "filter_80x24": (replace(model, filter="web", is_typing=True), 80, 24),
        "unreachable_80x24": (replace(model, error="no node is running", age_s=12.3), 80, 24),
        "start_80x24": (Model(host="/run/n.sock"), 80, 24),
        "never_80x24": (Model(host="/run/n.sock", error="no node is running"), 80, 24),
        "details_80x24": (press(model, "enter")[0], 80, 24),
        "log_80x24": (log, 80, 24),
        "help_80x24": (press(model, "?")[0], 80, 24),
        "tiny_30x5": (model, 30, 5),
    }


@pytest.mark.parametrize("name", sorted(_variants(Model())))
def test_the_screen_matches_its_golden_file(model: Model, name: str) -> None:
    shown, width, height = _variants(model)[name]
    lines = render(shown, width, height)
    assert len(lines) == height
    text = _to_text(lines)
    assert max(len(line) for line in text.split("\n")) <= width
    path = _SCREENS / f"{name}.txt"
    if os.environ.get("FORMATION_REWRITE_SCRIPTS"):
        path.write_text(text + "\n", encoding="utf-8")
    assert text + "\n" == path.read_text(encoding="utf-8")


@pytest.mark.parametrize("width", [1, 39, 40, 59, 80, 99, 140, 300])
@pytest.mark.parametrize("height", [1, 9, 10, 11, 12, 16, 24, 60])
def test_the_screen_fits_every_terminal_size(model: Model, width: int, height: int) -> None:
    for shown, _, _ in _variants(model).values():
        lines = render(shown, width, height)
        assert len(lines) == height
        assert all(sum(len(span.text) for span in line) <= width for line in lines)


def test_colour_is_never_the_only_signal(model: Model) -> None:
    spans = [span for line in render(model, 140, 40) for span in line if span.style in ("green", "yellow", "red")]
    assert {"failed", "running", "live"} <= {word for span in spans for word in span.text.split()}
    assert all(any(c.isalpha() for c in span.text) for span in spans)


@pytest.mark.parametrize("change", [{"error": "no node is running"}, {"age_s": 11.0}])
def test_old_data_does_not_look_healthy(model: Model, change: dict[str, Any]) -> None:
    fresh = replace(model, pane=Pane.APPS)
    assert "green" in {span.style for line in render(fresh, 80, 24) for span in line}
    lines = render(replace(fresh, **change), 80, 24)
    assert "green" not in {span.style for line in lines for span in line}
    assert ("node unreachable" if "error" in change else "not updated for 11") in _to_text(lines[:2])


def test_hostile_text_in_the_overview_stays_text(model: Model) -> None:
    def spoiled(value: Any) -> Any:
        if isinstance(value, dict):
            return {key: spoiled(each) for key, each in value.items()}
        return [*map(spoiled, value)] if isinstance(value, list) else f"\x1b[2J{value}" if isinstance(value, str) else value

    status = model.status | {"warnings": spoiled([{"text": "a", "hint": "b"}])}
    text = _to_text(render(replace(model, pane=Pane.APPS, status=status, overview=spoiled(_OVERVIEW)), 140, 40))
    assert "[2Jshop" in text
    assert "\x1b" not in text


def test_hostile_text_cannot_control_the_terminal(model: Model) -> None:
    """Control characters in names, reasons and logs are replaced. Wide characters count as two columns."""
    vm: dict[str, Any] = vm_record("vm-" + "d" * 16, "\x1b[2Jevil", phase="failed") | {"reason": "世界" * 60 + "\n\x07"}
    hostile = with_poll(model, status=model.status, nodes=(), vms=(vm,))
    hostile = with_log(hostile, "\x1b]0;title\x07\n")
    for view in View:
        text = _to_text(render(replace(hostile, view=view), 80, 24))
        assert "\x1b" not in text
        assert "\x07" not in text
    row = next(line for line in _to_text(render(hostile, 80, 24)).split("\n") if "evil" in line)
    assert sum(2 if ord(c) > 0x2FFF and c != "\ufffd" else 1 for c in row) <= 80
