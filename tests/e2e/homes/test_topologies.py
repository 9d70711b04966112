"""The guestbook on the three topologies of docs/reference/networks.md, whose blocks set the machines up.

A visitor uses one URL through a move, two address changes and the loss of the app's machine. Run pytest with `-s` to see
the outages. The only settings that are not defaults are the data directories and the mirror of Docker Hub.
"""

from __future__ import annotations

import json
import re
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from formation.pack.base.rootfs import prepare_base
from tests.cache import CACHE
from tests.chaos.run import repeating
from tests.docs.documents import ROOT, shell_blocks
from tests.e2e.app_images import hub_mirror, prepare_stand_ins
from tests.e2e.homes.internet import LAN, Device, Internet
from tests.e2e.homes.visitor import Visitor
from tests.e2e.machines import Machine
from tests.e2e.nat_lab import HARD, PORT, why_not
from tests.unit.pack.container_images import NEEDS_REGISTRY

pytestmark = [
    pytest.mark.deep("homes"),
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(bool(reason := why_not()), reason=reason or "namespaces work"),
    NEEDS_REGISTRY,
]
PAGE = (ROOT / "docs/reference/networks.md").read_text()
IMAGES = ("python:3.11-slim", "redis:7")
VMS = ("guestbook-db", "guestbook-web")
PATIENCE_S = 600
# Each poll runs a command, which takes most of a second of CPU.
POLL_S = 5
_TOKEN = re.compile(r"^fmjoin1_\S+$", re.MULTILINE)


class Lab:
    """Machines on an `Internet`, and their user."""

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        self.internet, self.devices, self.machines = Internet(stack), dict[str, Device](), dict[str, Machine]()
        self._stack, self._folder, self._began_s = stack, folder, time.monotonic()
        self._visitor: Visitor | None = None

    def boot(self, **devices: Device) -> None:
        self.internet.start()
        for name, device in devices.items():
            self.devices[name] = device
            self.machines[name] = device.inside(lambda name=name: Machine(self._folder, name, is_separate=True))
            self._stack.callback(self.machines[name].cut_power)

    def follow(self, heading: str) -> str:
        """Type the blocks of a section of the page, and return what they printed."""
        printed, token = "", ""
        for block in shell_blocks(PAGE.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]):
            lines = [line.replace("TOKEN", token) for line in block.lines]
            said = self.machines[block.machine].type([each for line in lines for each in self._with_mirror(line)])
            token = (_TOKEN.findall(said) or [token])[-1]
            printed += said
        assert printed
        self.note(heading)
        return printed

    def _with_mirror(self, line: str) -> list[str]:
        if not line.startswith("formation init"):
            return [line]
        inside, mirror = self.devices["first"].inside, hub_mirror(self._folder / "hub", *IMAGES)
        setting = f'registry_mirrors = ["docker.io={inside(mirror.__enter__).host}", "docker.io=none"]'
        self._stack.push(mirror)
        return [line, f"sed -i '/^\\[node\\]/a {setting}' /etc/formation/config.toml"]

    def deploy(self, client: Device, url: str) -> str:
        shutil.copytree(ROOT / "examples", self.machines["first"].home / "examples")
        printed = self.follow("Deploy an app")
        self._visitor = Visitor(client, url)
        self._stack.enter_context(repeating([self._visitor.step]))
        self._sign("deployed")
        return printed

    def run(self, name: str, command: str) -> str:
        """Run a command that may fail, and return its standard output, without what the node prints meanwhile."""
        machine = self.machines[name]
        machine.type([f"formation {command} >~/stdout || true"])
        return (machine.home / "stdout").read_text()

    def show(self, vm: str, *, on: str) -> dict:
        return json.loads(self.run(on, f"vm show {vm} -o json"))

    def warnings(self) -> dict[str, str]:
        """Return what `doctor` finds wrong or worth noting, by the name of the check."""
        rows = json.loads(self.run("first", "doctor -o json"))
        for row in rows:
            if row["mark"] != "ok":
                self.note(f"doctor: {row['mark']} {row['name']}: {row['text']}")
        return {row["name"]: row["text"] for row in rows if row["mark"] in ("warn", "note")}

    def wait_for(self, condition: Callable[[], bool], what: str, *, pause_s: float = POLL_S) -> None:
        deadline_s = time.monotonic() + PATIENCE_S
        while not condition():
            assert time.monotonic() < deadline_s, f"timed out: {what}; {self._visitor and self._visitor.last_error}"
            time.sleep(pause_s)

    def note(self, text: str) -> None:
        print(f"{time.monotonic() - self._began_s:5.0f} s  {text}", flush=True)

    @contextmanager
    def step(self, name: str) -> Iterator[None]:
        """After the block, the visitor must be able to write, and see everything that it has written."""
        began_s = time.monotonic()
        yield
        self._sign(name)
        self.note(f"{name}: outage of {self._visitor.outage_s(began_s):.1f} s")

    def _sign(self, line: str) -> None:
        since_s = time.monotonic()
        self._visitor.unwritten.append(line)
        self.wait_for(lambda: self._visitor.was_served_since(since_s), f"the app serves after: {line}", pause_s=0.2)

    def await_copy(self, home: str) -> None:
        """Wait until another node has all that was written so far. Only a machine with a quorum can record that."""
        # Redis syncs its log every second.
        since_ms = (time.time() + 2) * 1000

        def is_copied() -> bool:
            self._visitor.unwritten += ["a later line"] * (not self._visitor.unwritten)
            copies = self.show(VMS[0], on=home)["copies"]
            return copies["taken_ms"] > since_ms and bool(copies["holders"])

        self.wait_for(is_copied, "a copy of the database")

    def await_voters(self) -> None:
        for name in self.machines:
            self.wait_for(lambda name=name: "3 of 3 voters online" in self.run(name, "status"), f"{name} sees all voters")

    def survive(self, *, among: tuple[str, str]) -> None:
        """Move the app to one of these machines, change its addresses, and cut its power."""
        home = next(name for name in among if name != self.show(VMS[0], on="first")["node"])
        device = self.devices[home]
        self.move(home)
        with self.step("new DHCP address"):
            device.set_address(f"{LAN}.99")
            self._await_cluster(home)
        with self.step("new public address"):
            device.site.set_address(f"{device.site.address.rpartition('.')[0]}.77")
            self._await_cluster(home)
        self.lose(home)

    def move(self, home: str) -> None:
        with self.step("move"):
            for vm in VMS:
                if self.show(vm, on=home)["node"] != home:
                    self.machines[home].type([f"formation vm migrate {vm} --to {home}"])

    def lose(self, home: str) -> None:
        self.await_copy(home)
        assert [self.show(vm, on=home)["node"] for vm in VMS] == [home, home]
        with self.step("machine lost"):
            self.devices[home].unplug()
            self.machines.pop(home).cut_power()

    def _await_cluster(self, name: str) -> None:
        # A write proves a quorum, whereas the status may still count a connection that has died.
        self.machines[name].type([f"until formation dns set check {VMS[1]}; do sleep 1; done"])
        self.await_voters()


@pytest.fixture
def lab(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Lab]:
    """What the machines have printed, with their nodes' logs, stays in `tmp_path`."""
    monkeypatch.setattr("tests.e2e.machines.BLOCK_TIMEOUT_S", PATIENCE_S)
    # The lab cannot reach Debian's mirrors.
    prepare_base(CACHE, report=print).prepare_crun()
    prepare_stand_ins(*IMAGES)
    with tempfile.TemporaryDirectory(prefix="fl-") as folder, ExitStack() as stack:
        yield Lab(stack, Path(folder))
        for output in Path(folder).glob("*/output"):
            shutil.copy(output, tmp_path / f"{output.parent.name}.log")


def test_one_lan(lab: Lab) -> None:
    home = lab.internet.home("203.0.113.10")
    lab.boot(first=home.add(f"{LAN}.11"), second=home.add(f"{LAN}.12"), third=home.add(f"{LAN}.13"))
    lab.follow("One LAN")
    lab.await_voters()
    assert "guestbook.local:8080" in lab.deploy(home.add(f"{LAN}.50"), "http://guestbook.local:8080/")
    assert "tolerance" not in lab.warnings()
    lab.survive(among=("second", "first"))


def test_two_homes_and_a_server(lab: Lab) -> None:
    north, south = lab.internet.home("203.0.113.10"), lab.internet.home("198.51.100.10", HARD)
    server, elsewhere = lab.internet.server("192.0.2.10"), lab.internet.home("203.0.113.200")
    lab.boot(first=north.add(f"{LAN}.11"), second=south.add(f"{LAN}.11"), server=server)
    lab.follow("Two homes and a public server")
    lab.await_voters()
    public_address = lab.devices["server"].address
    lab.deploy(elsewhere.add(f"{LAN}.50"), f"http://{public_address}:8080/")
    warnings = lab.warnings()
    assert "without server" in warnings["tolerance"]
    assert "server is the only node that the internet can reach" in warnings["visitors"]
    lab.survive(among=("second", "first"))


def deploy_in_three_homes(lab: Lab, *, visitor_beside: str) -> dict[str, str]:
    """Return the warnings of `doctor`."""
    homes = [lab.internet.home(address) for address in ("203.0.113.10", "198.51.100.10", "192.0.2.10")]
    first, second, third = (home.add(f"{LAN}.11") for home in homes)
    first.site.forward(PORT, first)
    lab.boot(first=first, second=second, third=third)
    lab.follow("Three homes and one forwarded port")
    lab.await_voters()
    lab.deploy(lab.devices[visitor_beside].site.add(f"{LAN}.50"), "http://guestbook.local:8080/")
    return lab.warnings()


def test_three_homes_and_one_forwarded_port(lab: Lab) -> None:
    warnings = deploy_in_three_homes(lab, visitor_beside="first")
    assert "first's home" in warnings["address change"]
    lab.survive(among=("second", "third"))


def test_the_only_reachable_home_is_lost(lab: Lab) -> None:
    """The other two have punched a hole, so `doctor` promises that they keep their quorum."""
    assert "tolerance" not in deploy_in_three_homes(lab, visitor_beside="third")
    lab.move("first")
    lab.lose("first")
