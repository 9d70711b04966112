"""`formation top` as a real process on a pseudo-terminal."""

from __future__ import annotations

import termios

import pytest

from formation.core.crypto.keys import KeyPair
from formation.core.errors import DeniedError
from tests.unit.cli.fake_node import FakeNode, vm_record
from tests.unit.cli.state_answers import answers
from tests.unit.cli.terminal import terminal

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("no_color", ["", "1"])
def test_every_view_with_500_vms(node: FakeNode, no_color: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The screen follows cluster changes and window resizes, and the terminal is restored on exit."""
    monkeypatch.setenv("NO_COLOR", no_color)
    node.answers |= answers()
    node.vms |= {f"vm-{i:016}": vm_record(f"vm-{i:016}", f"web-{i:03}", phase="running") for i in range(500)}
    with terminal("top") as seen:
        # This node has no overview, like an older one.
        seen.see("VMs (500)")
        seen.type("2")
        seen.see("of 500)")
        assert any(cell.fg != "default" for cell in seen.screen.buffer[0].values()) == (not no_color)
        node.vms[f"vm-{250:016}"]["phase"] = "failed"
        node.tell("vm.failed", f"vm-{250:016}")
        seen.see("vm.failed  web-250")
        for keys, shown in (
            ("G", "> web-499"),
            ("gP", "> web-250  failed"),
            ("4", "> hello"),
            ("5", "> default"),
            ("6", "LAST OFFENCE"),
            ("7", "Checkpoint"),
            (":vm\r/web-123\r", "VMs (1 matching"),
        ):
            seen.type(keys)
            seen.see(shown)
        seen.resize(140, 40)
        seen.see("IMAGE  SIZE")
        seen.type("l")
        seen.see(node.log.decode().splitlines()[-1])
        seen.type("q")
        assert seen.status() == 0
        assert termios.tcgetattr(seen.fd)[3] & termios.ECHO


def test_keys_change_a_vm(node: FakeNode) -> None:
    """An error stays on the screen until Enter is pressed."""
    node.add_vm("web", owner=KeyPair(b"\x01" * 32).account_id)
    node.refuse = DeniedError("not now", hint="later")
    with terminal("top") as seen:
        seen.see("> web")
        seen.type("Sy\r")
        seen.see("Press Enter to return.")
        assert "Error: not now" in seen.text
        node.refuse = None
        seen.screen.reset()
        seen.type("\r")
        seen.see("q quit")
        seen.type("Sy\r")
        seen.see("> web  stopped")
        seen.type("2\x04web\r")
        seen.see("VMs (0)")
