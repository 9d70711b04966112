"""Live migration of a counting guest, with real nodes, guests and streams."""

from __future__ import annotations

import hashlib
import re
import tarfile
import time
from pathlib import Path

import pytest

from formation.cli.demo.local_network import LocalNode
from formation.core.units import MIB
from formation.vmm.hypervisor.process.layout import DISK_FILE, disk_file
from formation.vmm.hypervisor.process.vm_directory import PAUSED_FILE
from formation.vmm.migration.wire import MOVING_TO
from tests.e2e.conftest import Commands, hypervisors_of, wait_for

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]

COUNTER = """\
NAME counter
FROM busybox
MEMORY 192
DISK 1
COPY www /www
EXPOSE 80/tcp
ENTRYPOINT ["sh", "/www/count.sh"]
"""
# Each line includes the kernel's boot id. The count is also written to the disk.
SCRIPT = """\
httpd -p 80 -h /www
i=0
while true; do
  i=$((i + 1))
  echo "count $i $(cat /proc/sys/kernel/random/boot_id)"
  echo "$i" > /www/count
  sleep 0.2
done
"""
_LINE = re.compile(r"count (\d+) ([0-9a-f-]{36})")


def counts(formation: Commands, node: LocalNode) -> list[tuple[int, str]]:
    """Return (count, boot id) for each log line on the VM's current node."""
    text = formation("vm", "logs", "web", "-n", "500", node=node).stdout
    return [(int(number), boot_id) for number, boot_id in _LINE.findall(text)]


def move(formation: Commands, verb: str) -> str:
    """Move the VM, check that it kept counting, and return a summary."""
    nodes = {node.name: node for node in formation.network.nodes}
    source = nodes[formation.json("vm", "show", "web")["node"]]
    asked = next(node for node in nodes.values() if node is not source)
    last, boot_id = counts(formation, asked)[-1]
    began_s = time.monotonic()
    if verb == "migrate":
        assert formation("vm", "migrate", "web", node=asked).stdout.startswith("web is running on ")
    elif verb == "drain":
        formation("drain", node=source)
    else:
        assert formation("node", "evict", "web", node=source).stdout.startswith("web is evicted, and has moved to ")
    took_s = time.monotonic() - began_s

    def has_target_reported() -> bool:
        shown = formation.json("vm", "show", "web", node=asked)
        return shown["phase"] == "running" and not shown["reason"].startswith(MOVING_TO)

    wait_for(has_target_reported, what="it runs there")
    vm = formation.json("vm", "show", "web", node=asked)
    assert vm["node"] != source.name
    assert vm["reason"].startswith(f"live-migrated from {source.name} in "), formation.logs()
    wait_for(lambda: len(counts(formation, asked)) > 3, what="it goes on counting")
    there = counts(formation, asked)
    assert {boot for _, boot in there} == {boot_id}, "it was rebooted"
    assert there[0][0] > last
    assert [number for number, _ in there] == list(range(there[0][0], there[0][0] + len(there)))
    left = source.folder / "vms" / vm["vm_id"]
    wait_for(lambda: not left.exists(), what=f"{source.name} has removed the VM's directory")
    return f"{verb}: {took_s:.1f} s; {vm['reason']}"


def move_onto_a_copy(formation: Commands) -> str:
    """A move to the holder of a copy sends little more than the later changes, and gives an identical volume."""

    def run(script: str) -> str:
        return formation("vm", "exec", "db", "--", "sh", "-c", script).stdout

    formation("vm", "create", "counter", "db", "--volume", "data=1GiB:/data", "--copy-every", "1h")
    run("dd if=/dev/urandom of=/data/kept bs=1M count=48; dd if=/dev/urandom of=/data/gone bs=1M count=8; sync")
    formation("backup", "create", "db")
    vm = formation.json("vm", "show", "db")
    source = next(node for node in formation.network.nodes if node.name == vm["node"])
    holders = (node for node in formation.network.nodes if (node.folder / "vms" / "copies" / vm["vm_id"]).exists())
    target = next(node for node in holders if node is not source)
    run("rm /data/gone; dd if=/dev/urandom of=/data/new bs=1M count=2; sync; fstrim /data; mount -o remount,ro /data")
    # The source deletes its files after the move.
    with (source.folder / "vms" / vm["vm_id"] / disk_file("data")).open("rb") as original:
        formation("vm", "migrate", "db", "--to", target.name)
        with (target.folder / "vms" / vm["vm_id"] / disk_file("data")).open("rb") as moved:
            assert hashlib.file_digest(original, "sha256").digest() == hashlib.file_digest(moved, "sha256").digest()
    sent = re.search(r'"size_bytes": (\d+), "event": "vm.disk_changes_sent"', (source.folder / "node.log").read_text())
    assert sent is not None, formation.logs()
    assert 2 * MIB <= int(sent[1]) < 24 * MIB
    assert run("ls /data").split() == ["kept", "new"]
    formation("backup", "create", "db")
    formation("vm", "delete", "db", "--yes")
    return f"onto a copy: {int(sent[1]) / MIB:.1f} MiB of disk data"


def evict_without_a_target(formation: Commands, tmp_path: Path) -> None:
    """The VM stops only after a confirmation, keeps its disks, and stays down until it is permitted again."""
    vm = formation.json("vm", "show", "web")
    holder = next(node for node in formation.network.nodes if node.name == vm["node"])
    for node in formation.network.nodes:
        formation("node", "allow", vm["owner"], "--memory", "128MiB", node=node)
    assert [(row["node"], row["over"]) for row in formation.json("account", "usage") if row["vms"]] == [
        (holder.name, ["memory"])
    ]
    assert "the account's limit is 128MiB memory" in formation("node", "evict", "web", node=holder, status=2).stderr
    assert hypervisors_of(vm["vm_id"])
    formation("node", "evict", "--account", vm["owner"], "--yes", node=holder)
    assert not hypervisors_of(vm["vm_id"])
    assert "evicted by the operator" in formation("vm", "start", "web", node=holder, status=None).stderr
    (disks,) = (row for row in formation.json("disk", "list") if row["node"] == holder.name)
    formation("disk", "export", disks["id"], str(tmp_path / "web.tar"))
    with tarfile.open(tmp_path / "web.tar") as archive:
        assert archive.getnames() == [DISK_FILE]
    formation("node", "permit", "web", node=holder)
    assert "the account's limit" in formation("vm", "start", "web", node=holder, status=None).stderr
    formation("node", "unlist", vm["owner"], node=holder)
    assert formation.json("vm", "start", "web", node=holder)["reason"] == ""


def build_counter(formation: Commands, tmp_path: Path) -> None:
    (tmp_path / "www").mkdir()
    (tmp_path / "Formfile").write_text(COUNTER)
    (tmp_path / "www" / "count.sh").write_text(SCRIPT)
    formation("image", "build", str(tmp_path))


def start_counter(formation: Commands, tmp_path: Path) -> None:
    build_counter(formation, tmp_path)
    formation("vm", "create", "counter", "web")
    wait_for(lambda: len(counts(formation, formation.network.nodes[0])) > 3, what="it counts")


def test_a_guest_keeps_running_through_migrate_and_drain(formation: Commands, tmp_path: Path) -> None:
    """The guest does not reboot, and nothing remains on the source node."""
    start_counter(formation, tmp_path)
    for verb in ("migrate", "drain", "evict"):
        # Shown by `pytest -rP`.
        print(move(formation, verb))
    evict_without_a_target(formation, tmp_path)
    formation("vm", "delete", "web", "--yes")


@pytest.mark.deep("vms")
def test_a_guest_moves_onto_its_copy(formation: Commands, tmp_path: Path) -> None:
    build_counter(formation, tmp_path)
    print(move_onto_a_copy(formation))


@pytest.mark.parametrize("victim", ["the holder", "the other node"])
@pytest.mark.deep("vms")
def test_a_guest_survives_a_node_killed_during_its_migration_pause(formation: Commands, tmp_path: Path, victim: str) -> None:
    """Once both nodes are back, the guest continues on exactly one of them without a reboot."""
    start_counter(formation, tmp_path)
    vm = formation.json("vm", "show", "web")
    source = next(node for node in formation.network.nodes if node.name == vm["node"])
    target, asked = [node for node in formation.network.nodes if node is not source][:2]
    last, boot_id = counts(formation, asked)[-1]
    moving = formation.start("vm", "migrate", "web", "--to", target.name, node=asked)
    stands_still = source.folder / "vms" / vm["vm_id"] / PAUSED_FILE
    while not stands_still.exists():
        assert moving.poll() is None, moving.communicate()
        time.sleep(0.002)
    killed = source if victim == "the holder" else target
    formation.network.kill(killed)
    moving.communicate(timeout=60)
    formation.network.start(killed)
    formation.network.wait_until_meshed()

    def goes_on() -> bool:
        seen = counts(formation, asked)
        return bool(seen) and seen[-1][0] > last + 10

    wait_for(goes_on, what="it goes on counting", timeout_s=120)
    assert counts(formation, asked)[-1][1] == boot_id, "it was rebooted"
    wait_for(lambda: len(hypervisors_of(vm["vm_id"])) == 1, what="it is on one node only")
