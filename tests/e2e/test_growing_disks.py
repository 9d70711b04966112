"""A Compose service without sizes writes as fast as it can, and its grown disks follow it everywhere."""

import json

import pytest

from formation.cli.demo.local_network import local_network
from formation.core.manifest import Draft
from tests.e2e.conftest import Commands, wait_for
from tests.e2e.test_volumes import LOOPBACK

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(1200)]

COMPOSE = {"services": {"db": {"image": "writer", "volumes": ["data:/data"]}}, "volumes": {"data": {}}}


def deploy(formation, folder):
    (folder / "Formfile").write_text('NAME writer\nFROM busybox\nENTRYPOINT ["sleep", "1d"]\n')
    (folder / "compose.yaml").write_text(json.dumps(COMPOSE))
    formation("image", "build", str(folder))
    formation("up", "-p", "shop", "-f", str(folder / "compose.yaml"), timeout_s=300)


def inside(formation, script, status=0):
    done = formation("vm", "exec", "shop-db", "--", "sh", "-ec", script, timeout_s=900, status=status)
    return done.stdout + done.stderr


def size_gib(formation):
    return int(inside(formation, "df -k /data").split()[-5]) >> 20


@pytest.mark.parametrize(
    ("volume_mib", "root_mib"),
    [(64, 64), pytest.param(10 * 1024, 1536, marks=pytest.mark.deep("apps"))],
    ids=["small", "10GiB"],
)
def test_disks_take_what_is_written_up_to_the_limit(tmp_path, volume_mib, root_mib):
    with local_network(Draft("home", (("attic", LOOPBACK),))) as network:
        formation = Commands(network)
        deploy(formation, tmp_path)
        for path, size_mib in (("/data", volume_mib), ("", root_mib)):
            inside(formation, f"dd if=/dev/zero of={path}/written bs=8M count={size_mib // 8} oflag=direct")
        # Both are more than the fixed sizes of version 0.2.0.
        inside(formation, "fallocate -l 5G /data/allocated; fallocate -l 2G /allocated; sync")

        def used_mib():
            return (formation.json("volume", "show", "shop-data")["use"] or {"used_bytes": 0})["used_bytes"] >> 20

        # The mke2fs of Debian 13 adds an orphan file of 2 MiB.
        guest_mib = int(inside(formation, "df -k /data").split()[-4]) >> 10
        assert guest_mib - (volume_mib + 5 * 1024) in (0, 2)
        wait_for(lambda: used_mib() == guest_mib, what="the volume's use is shown")
        vm, limit_gib = formation.json("vm", "show", "shop-db"), (volume_mib + root_mib) // 1024 + 9
        assert (vm["warnings"], vm["use"]["memory_bytes"] > 0) == ([], True)

        formation("node", "allow", vm["owner"], "--disk", f"{limit_gib}GiB")
        inside(formation, "fallocate -l 100M /data/some; sync")
        wait_for(lambda: int(inside(formation, "df -m /data").split()[-3]) < 2048, what="the guest has the limit")
        assert "No space" in inside(formation, "trap sync EXIT; fallocate -l 3G /data/more", status=1)
        wait_for(lambda: "has reached its limit" in formation("ps").stderr, what="ps warns")
        inside(formation, "rm /data/more /data/allocated; sync")
        wait_for(lambda: not formation("ps").stderr, what="the warning has ended")


@pytest.mark.deep("vms")
def test_a_grown_disk_is_kept_by_sleep_moves_snapshots_and_copies(tmp_path):
    with local_network(Draft("home", tuple((name, LOOPBACK) for name in ("attic", "cellar")))) as network:
        formation = Commands(network)
        deploy(formation, tmp_path)
        inside(formation, "echo one >/data/rows; fallocate -l 33G /data/large; sync")
        wait_for(lambda: size_gib(formation) > 120, what="the file system has grown")
        inside(formation, "rm /data/large; sync")

        formation("vm", "sleep", "shop-db")
        formation("vm", "wake", "shop-db")
        formation("vm", "migrate", "shop-db", timeout_s=300)
        formation("vm", "snapshot", "create", "shop-db", "first", timeout_s=300)
        inside(formation, "echo two >>/data/rows; sync")
        formation("vm", "restore", "shop-db", "first", "--yes", timeout_s=300)
        formation("vm", "snapshot", "remove", "shop-db", "first")
        # A stopped VM moves as a point, which its next node restores as for a failover.
        formation("vm", "stop", "shop-db")
        formation("vm", "migrate", "shop-db", timeout_s=300)
        formation("down", "-p", "shop", timeout_s=300)
        formation("up", "-p", "shop", "-f", str(tmp_path / "compose.yaml"), timeout_s=300)
        assert (inside(formation, "cat /data/rows"), size_gib(formation) > 120) == ("one\n", True)
        assert formation.json("vm", "show", "shop-db")["status"]["has"]["disk_gib"] <= 2
