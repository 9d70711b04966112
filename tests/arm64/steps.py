"""The steps of `./bootstrap arm64`. Each raises if it fails, and may return a remark for the report."""

from __future__ import annotations

import re
import time
from functools import partial

from formation.core.spec import FAILOVER_S_DEFAULT
from tests.arm64.lab import Lab
from tests.kvm.lab import eventually

DB, WEB, BUILT = "guestbook-db", "guestbook-web", "built"
# Reached only on failure.
PATIENCE = "--timeout 20m"
_OVERRIDE = """\
services:
  web:
    platform: linux/amd64
  db:
    platform: linux/arm64
    healthcheck: {start_period: 10m, start_interval: 10s, interval: 30m, timeout: 5m}
"""
_FORMFILE = """\
NAME built
FROM busybox
MEMORY 192
RUN mkdir /www && uname -m >/www/index.html && ! mount -t tmpfs none /mnt
EXPOSE 80/tcp
ENTRYPOINT httpd -f -h /www
"""
_BOOT_ID = "cat /proc/sys/kernel/random/boot_id"
_TOKEN = re.compile(r"^fmjoin1_\S+$", re.MULTILINE)
_START = ("formation node & node=$!", "formation status --wait 5m")

soon = partial(eventually, timeout_s=600.0, pause_s=5.0)


def boot(lab: Lab) -> str:
    lab.pi.power_on()
    facts = lab.pi.run("uname -mr; getconf PAGESIZE; ls /dev/kvm; grep -o -m1 'GIC[^ ]*' /proc/interrupts").split()
    assert facts[1:] == ["aarch64", "16384", "/dev/kvm", "GICv2"], f"this is not like a Pi 5: {facts}"
    return f"Linux {facts[0]}"


def form_cluster(lab: Lab) -> None:
    mirrors = f'registry_mirrors = ["docker.io={lab.registry}", "docker.io=none"]'
    lab.home.type(["formation init", f"sed -i '/^\\[node\\]/a {mirrors}' /etc/formation/config.toml", *_START])
    lab.shed.type([f"formation join {_invite(lab)}", *_START])
    lab.pi.run(f"formation join {_invite(lab)}; start-node")
    soon(partial(_has_all_voters, lab))


def _invite(lab: Lab) -> str:
    return _TOKEN.findall(lab.formation("cluster invite --same-owner --voter"))[0]


def _has_all_voters(lab: Lab) -> None:
    status = lab.formation("status")
    assert "3 of 3 voters online" in status, status


def vote(lab: Lab) -> None:
    """Without shed, no write is final unless the Pi votes."""
    lab.shed.type(["kill $node; wait $node"])
    try:
        lab.formation("net create voted")
    finally:
        lab.shed.type(_START)
    soon(partial(_has_all_voters, lab))


def build(lab: Lab) -> None:
    """The command runs on home, and reaches the Pi's node through ssh."""
    (context := lab.home.home / BUILT).mkdir(exist_ok=True)
    (context / "Formfile").write_text(_FORMFILE)
    lab.formation(f"--host ssh://pi image build {context}")


def run_confined(lab: Lab) -> str:
    lab.formation(f"vm create {BUILT} {BUILT} --disk 1GiB {PATIENCE}")
    assert (node := lab.json(f"vm show {BUILT}")["node"]) == "pi", f"the VM runs on {node}"
    assert lab.shell(BUILT, "uname -m; wget -qO- http://127.0.0.1/").split() == ["aarch64", "aarch64"]
    pid = lab.pi.run("pgrep -f '^[^ ]*qemu-system-aarch64 '")
    assert "kvm-vcpu" in lab.pi.run(f"ls -l /proc/{pid}/fd"), "the guest does not run on KVM"
    status = dict(line.split(":\t", 1) for line in lab.pi.run(f"cat /proc/{pid}/status").splitlines() if ":\t" in line)
    user = int(status["Uid"].split()[0])
    assert (user > 65535, status["Seccomp"], int(status["CapEff"], 16)) == (True, "2", 0), f"QEMU is not confined: {status}"
    lab.pi.run(f"test -e /proc/{pid}/root/usr && test ! -e /proc/{pid}/root/etc/formation")
    return f"QEMU runs as user {user}"


def hold_copy(lab: Lab) -> None:
    lab.formation("build ~/examples/hello")
    lab.formation(f"vm create hello x86 --only-on home --volume data=1GiB:/data --copies 2 --no-publish {PATIENCE}")

    def is_held() -> None:
        assert "pi" in (holders := _holders(lab, "x86")), f"the holders are {holders}"

    soon(is_held)
    lab.formation("vm delete x86 --yes")


def _holders(lab: Lab, vm: str, *, since_s: float = 0.0) -> list[str]:
    copies = lab.json(f"vm show {vm}")["copies"] or {}
    return copies["holders"] if (copies.get("taken_ms") or 0) > since_s * 1000 else []


def grow(lab: Lab) -> None:
    def sizes() -> list[int]:
        script = "set -- $(grep MemTotal /proc/meminfo) $(df -k / | tail -1); echo $2 $5"
        return [int(word) for word in lab.shell(BUILT, script).split()]

    boot_id, before = lab.shell(BUILT, _BOOT_ID), sizes()
    lab.formation("volume create plugged 1GiB")
    lab.formation(f"volume attach plugged {BUILT} --path /plugged {PATIENCE}")
    lab.shell(BUILT, "grep ' /plugged ' /proc/mounts && touch /plugged/file")
    lab.formation(f"vm resize {BUILT} --memory 448MiB --disk 2GiB {PATIENCE}")

    def has_grown() -> None:
        after = sizes()
        assert all(new > old for new, old in zip(after, before, strict=True)), f"memory and disk: {before}, then {after}"

    soon(has_grown)
    assert lab.shell(BUILT, _BOOT_ID) == boot_id, "the guest has rebooted"
    lab.formation(f"vm delete {BUILT} --yes")


def deploy(lab: Lab) -> None:
    (lab.home.home / "examples/guestbook/compose.override.yaml").write_text(_OVERRIDE)
    lab.home.type(["cd ~/examples/guestbook"])
    plan = lab.formation("plan")
    assert all(word in plan for word in ("arm64", "standby")), f"the plan does not mention the standby:\n{plan}"
    lab.formation(f"up --yes {PATIENCE}")
    assert [lab.json(f"vm show {vm}")["node"] == "pi" for vm in (DB, WEB)] == [True, False], lab.formation("ps")
    _page(lab, "first")


def _page(lab: Lab, line: str = "") -> str:
    """Visit the guestbook until its database responds in time."""
    pages: list[str] = []
    soon(lambda: pages.append(lab.visit(line)))
    return pages[0]


def copy(lab: Lab) -> str:
    since_s = time.time()
    _page(lab, "copied")
    holders: list[str] = []

    def is_copied() -> None:
        holders[:] = _holders(lab, DB, since_s=since_s)
        assert holders, "no other node has a new copy"

    soon(is_copied)
    return f"on {', '.join(holders)}"


def restore(lab: Lab) -> None:
    lab.formation(f"backup create {DB} --name before")
    assert "regretted" in _page(lab, "regretted")
    lab.formation(f"backup restore {DB} before --yes {PATIENCE}")
    page = _page(lab)
    assert ("first" in page, "regretted" in page) == (True, False), page


def sleep(lab: Lab) -> None:
    run_id = _run_id(lab)
    lab.formation(f"vm sleep {DB}")
    lab.pi.run("! pgrep -f '^[^ ]*qemu-system-aarch64 '")
    _page(lab, "woken")
    assert _run_id(lab) == run_id, "Redis has restarted"


def _run_id(lab: Lab) -> str:
    return re.findall(r"run_id:(\w+)", lab.shell(DB, "redis-cli info server"))[0]


def cut_power(lab: Lab) -> None:
    """The database waits for the Pi, although a node of the other architecture has its copy."""
    lab.shell(DB, "redis-cli config set appendfsync always")
    _page(lab, "last")
    lab.pi.cut_power()
    time.sleep(FAILOVER_S_DEFAULT + 60)
    assert (node := lab.json(f"vm show {DB}")["node"]) in ("pi", "", None), f"the database has moved to {node}"
    lab.pi.power_on()
    page = _page(lab)
    assert all(line in page for line in ("first", "woken", "last")), page


NODE = (
    ("vote", vote),
    ("build through ssh", build),
    ("run confined on KVM", run_confined),
    ("plug a volume, and grow", grow),
    ("hold a copy", hold_copy),
)
APP = (("copy", copy), ("restore", restore), ("sleep and wake", sleep), ("power cut", cut_power))
