"""The node opens only serial ports, for one user at a time."""

import fcntl
import os
import termios

import pytest

from formation.core.errors import UnavailableError
from formation.vmm.containers.attached.serial_port import open_port
from formation.vmm.containers.attached.serial_wire import LINES, SETTINGS

NOBODY = 65534


@pytest.fixture
def terminal():
    master, slave = os.openpty()
    with open(master, "r+b", buffering=0) as device, open(slave, "rb") as other_program:
        yield device, other_program, os.ttyname(slave)


async def refusal(path, *, uid=0, busy=()):
    with pytest.raises(UnavailableError) as caught:
        async with open_port(str(path), uid=uid, busy=set(busy)):
            pass
    return caught.value.message


async def test_other_files_and_other_users_terminals_are_refused(terminal, tmp_path):
    assert await refusal(tmp_path / "absent") == "is not plugged in"
    assert {await refusal(path) for path in (tmp_path, os.devnull)} == {"is not a serial port"}
    assert "closed to the user who allowed it" in await refusal(terminal[2], uid=NOBODY)


async def test_a_port_has_one_user(terminal):
    (_, other_program, path), busy = terminal, set()
    async with open_port(path, uid=0, busy=busy):
        assert "another service" in await refusal(path, busy=busy)
    fcntl.flock(other_program, fcntl.LOCK_EX | fcntl.LOCK_NB)
    assert "another program" in await refusal(path, busy=busy)


async def test_settings_apply_without_hupcl_and_a_hangup_is_noticed(terminal):
    device, _, path = terminal
    async with open_port(path, uid=0, busy=set()) as port:
        await port.set_settings(SETTINGS.pack(0, 0, termios.B57600 | termios.HUPCL, 0, 0, b"", 0, 0))
        await port.set_lines(LINES.pack(termios.TIOCM_DTR))
        _, _, control, _, _, speed, _ = termios.tcgetattr(device)
        assert (speed, control & termios.HUPCL) == (termios.B57600, 0)
        device.write(b"\r\x03")
        assert await port.read() == b"\r\x03"
        device.close()
        with pytest.raises(OSError, match="Input/output"):
            await port.read()
