"""pyserial in a container uses a pseudo-terminal of the host, behind a link as udev makes them."""

import os
import select
import tempfile
import termios
import time
from contextlib import suppress
from pathlib import Path

import pytest

from tests.e2e.homelab.images import Image
from tests.e2e.homelab.lan import MARKS, home_lan
from tests.e2e.homelab.test_nas import WAIT_S, await_status, sh

pytestmark = [pytest.mark.deep("modules"), *MARKS]
# A pseudo-terminal in the guest would refuse the modem lines.
_INVERTER = """
import serial
port = serial.Serial("/dev/ttyACM0", 115200, parity="E", stopbits=2, rtscts=True, exclusive=True)
port.dtr = False
port.send_break()
port.write(b"hello")
while True:
    data = port.read(port.in_waiting or 1)
    assert port.cts
    port.write(bytes(255 - each for each in data))
    port.flush()
"""
APP = Image(debian=("python3-serial",), config={"Cmd": ["python3", "-c", _INVERTER]})


class Stick:
    def __init__(self, path):
        self.path = path
        self.plug()

    def plug(self):
        self.master, self._slave = os.openpty()
        os.set_blocking(self.master, False)
        self.path.symlink_to(os.ttyname(self._slave))

    def unplug(self):
        self.path.unlink()
        os.close(self.master)
        os.close(self._slave)

    def exchange(self, data, size):
        received, deadline_s = b"", time.monotonic() + WAIT_S
        while len(received) < size and time.monotonic() < deadline_s:
            select.select([self.master], [self.master] if data else [], [], 1)
            with suppress(BlockingIOError):
                data = data[os.write(self.master, data) :]
            with suppress(BlockingIOError):
                received += os.read(self.master, 65536)
        return received

    def check_inverter(self, count=1):
        assert self.exchange(bytes(range(256)) * count, 256 * count) == bytes(reversed(range(256))) * count
        _, _, control, _, _, speed, _ = termios.tcgetattr(self.master)
        assert (speed, control & termios.CRTSCTS, control & termios.CSTOPB) == (
            termios.B115200,
            termios.CRTSCTS,
            termios.CSTOPB,
        )


def test_a_service_keeps_its_stick():
    with home_lan() as lan, tempfile.TemporaryDirectory(dir="/dev", prefix="formation-test-") as links:
        stick, meter = Stick(Path(links, "stick")), Stick(Path(links, "meter"))
        lan.publish("app", APP)
        compose = f"""
            services:
              radio: {{image: app, user: "1000", restart: "no", devices: ["{stick.path}:/dev/ttyACM0"]}}
              meter: {{image: app, command: sleep 9999, privileged: true, volumes: ["{meter.path}:/dev/serial/by-id/meter"]}}
        """
        attic, project = lan.add_node("attic"), lan.project("home", compose)
        attic.formation("up", "--yes", cwd=project)
        assert stick.exchange(b"", 5) == b"hello"
        stick.check_inverter(1000)
        started_s = time.monotonic()
        stick.check_inverter()
        print(f"a round trip took {time.monotonic() - started_s:.3f} s")
        second_user = """python3 -c 'import serial; serial.Serial("/dev/ttyACM0", exclusive=True)' 2>&1"""
        assert "Could not exclusively lock" in sh(attic, "home-radio", second_user, status=1)

        # A read that waits can be interrupted, or has a timeout.
        script = "exec <>/dev/serial/by-id/meter; timeout 1 cat || stty 2400 cs7 parenb min 0 time 5; cat; stty -a; echo hi >&0"
        assert "cs7" in sh(attic, "home-meter", script).split()
        assert meter.exchange(b"", 3) == b"hi\n"
        assert termios.tcgetattr(meter.master)[5] == termios.B2400

        attic.stop_node()
        attic.start_node()
        # A restarted service would send its greeting first.
        stick.check_inverter()

        stick.unplug()
        await_status(attic, "home-radio", f"waiting for the serial device {stick.path}, which is not plugged in")
        stick.plug()
        assert stick.exchange(b"", 5) == b"hello"
        stick.check_inverter()

        attic.formation("app", "clone", "home", "copy")
        sh(attic, "copy-radio", "echo clone >/dev/ttyACM0")
        stick.check_inverter()

        attic.formation("app", "deny", "home", str(stick.path))
        await_status(attic, "home-radio", "formation app allow home")
        stick.unplug()
        meter.unplug()
