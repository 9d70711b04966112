"""Today's version uses the backups and the key words that the releases from 0.3.0 on have written, and the reverse."""

from contextlib import closing
from pathlib import Path

import pytest

from formation.backup.target.history import NEWEST_COUNT
from formation.cli.demo.local_network import LocalCluster
from formation.core.manifest import Draft
from formation.releases import Capability
from formation.state.machine.cluster.features import NEWEST_LEVEL
from tests.e2e.conftest import ROOT, Commands, wait_for
from tests.e2e.releases.test_releases import start_node
from tests.e2e.test_upgrade import (
    BOOT_ID_FILE,
    PATIENCE_S,
    RELEASES,
    checked_out,
    end_trial_period,
    feature_level,
    make_checkpoint,
)

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.deep("releases"), pytest.mark.timeout(1200)]

with_targets = pytest.mark.parametrize("version", ["0.3.0", "0.4.0"])

DRAFT = Draft(name="home", voters=(("n1", ("/ip4/127.0.0.1/tcp/0",)),))
COMPOSE = """\
name: shop
x-formation: {memory: 192MiB, volume_size: 1GiB}
services:
  db: {image: hello, volumes: [data:/data], stop_grace_period: 1s}
volumes: {data: {}}
"""
ON_TWO_NODES = """\
name: shop
x-formation: {memory: 192MiB, volume_size: 1GiB}
services:
  db: {image: hello, volumes: [data:/data], stop_grace_period: 1s, x-formation: {require: {node: n1}}}
  web: {image: hello, volumes: [files:/data], stop_grace_period: 1s, x-formation: {require: {node: n2}}}
volumes: {data: {}, files: {}}
"""
WITH_A_FOLDER = """\
name: shop
services:
  db: {{image: hello, volumes: ["{folder}:/data"], stop_grace_period: 1s}}
"""


def shell(formation, script, vm="shop-db"):
    return formation("vm", "exec", vm, "--", "sh", "-c", script).stdout


def write(formation, name):
    shell(formation, f"head -c 2000000 /dev/urandom >/data/{name}; sync")
    return digests(formation)


def digests(formation):
    return shell(formation, "md5sum /data/*")


@with_targets
def test_a_target_is_checked_continued_restored_and_pruned(tmp_path, monkeypatch, version):
    monkeypatch.chdir(tmp_path)
    Path("compose.yaml").write_text(COMPOSE)
    usb, source = tmp_path / "usb", tmp_path / "source"
    source.mkdir()
    with closing(LocalCluster.found(DRAFT)) as network:
        old, new = checked_out(RELEASES[version], network, source), Commands(network)
        start_node(old)
        old("account", "rotate")
        old("key", "backup", "words")
        old("image", "build", str(ROOT / "examples" / "hello"))
        old("up")
        write(old, "constant")
        first = write(old, "changing")
        old("backup", "create", "shop-db", "--name", "first")
        old("backup", "target", "add", "usb", str(usb), "--keep-hourly=0", "--keep-daily=0", "--keep-monthly=0")
        second = write(old, "changing")
        old("app", "backup", "shop")
        at = old.json("app", "restore", "shop", "--list", "--from", "usb")[-1]["at"]
        records, packs = set(usb.glob("backups/*")), set(usb.glob("packs/*/*/*"))

        network.stop(network.nodes)
        start_node(new)
        end_trial_period(network.nodes[0].client)
        wait_for(lambda: feature_level(network.nodes[0]) == NEWEST_LEVEL, what="the level is recorded", timeout_s=PATIENCE_S)
        assert new("key", "restore", "words", "copy", "-q").stdout == old("key", "show", "-q").stdout
        new("backup", "target", "check", "usb")
        write(new, "changing")
        (sent,) = new.json("app", "backup", "shop")
        assert sent["sent_bytes"] < 3_500_000, "the constant file was sent again"
        assert not sent.get("warnings")
        new("app", "restore", "shop", "--from", "usb", "--at", at, "--key", "words", "--yes")
        assert digests(new) == second
        # That restore has replaced the VM.
        new("backup", "restore", "shop-db", "first", "--yes")
        assert digests(new) == first

        for count in range(NEWEST_COUNT):
            last = shell(new, f"echo {count} >/data/changing; md5sum /data/*")
            new("app", "backup", "shop")
        new("backup", "target", "prune", "usb")
        assert records.isdisjoint(usb.glob("backups/*"))
        assert packs - set(usb.glob("packs/*/*/*"))
        new("backup", "target", "check", "usb")
        shell(new, "rm /data/*")
        new("app", "restore", "shop", "--from", "usb", "--yes")
        assert digests(new) == last


@with_targets
def test_nodes_of_both_versions_back_up_each_others_volumes(tmp_path, monkeypatch, version):
    monkeypatch.chdir(tmp_path)
    Path("compose.yaml").write_text(ON_TWO_NODES)
    (source := tmp_path / "source").mkdir()
    draft = Draft(name="home", voters=tuple((name, ("/ip4/127.0.0.1/tcp/0",)) for name in ("n1", "n2")))
    with closing(LocalCluster.found(draft)) as network:
        old, new, vms = checked_out(RELEASES[version], network, source), Commands(network), ("shop-db", "shop-web")
        sides = list(zip((new, old), network.nodes, strict=True))
        for commands, node in sides:
            commands.network.start(node)
        network.wait_until_meshed(timeout_s=PATIENCE_S)
        new("image", "build", str(ROOT / "examples" / "hello"))
        new("up")
        for commands, node in sides:
            commands("backup", "target", "add", node.name, str(tmp_path / node.name), node=node)
        for vm in vms:
            shell(new, f"echo {vm} >/data/name; sync", vm)
        assert len(old.json("app", "backup", "shop", node=network.nodes[1])) == 2
        rows = {row["target"]: row for row in new.json("app", "backup", "shop")}
        is_apart = any("n2" in warning for warning in rows["n1"].get("warnings", ()))
        assert is_apart == Capability.COMMON_CAPTURE.is_absent_from(version)
        for node in network.nodes:
            for vm in vms:
                shell(new, "rm /data/name", vm)
            new("app", "restore", "shop", "--from", node.name, "--yes", node=node)
            assert tuple(shell(new, "cat /data/name", vm).strip() for vm in vms) == vms
        assert feature_level(network.nodes[0]) == version
        make_checkpoint(new)


def test_a_backup_of_a_host_folder_is_read_restored_and_continued(tmp_path, monkeypatch):
    folder, project, source = (tmp_path / name for name in ("config", "project", "source"))
    for directory in (folder, project, source):
        directory.mkdir()
    monkeypatch.chdir(project)
    Path("compose.yaml").write_text(WITH_A_FOLDER.format(folder=folder))
    (folder / "settings").write_text("first")
    with closing(LocalCluster.found(DRAFT)) as network:
        old, new = checked_out(RELEASES["0.4.0"], network, source), Commands(network)
        start_node(old)
        old("image", "build", str(ROOT / "examples" / "hello"))
        old("up", "--yes")
        first = write(old, "database")
        old("backup", "target", "add", "usb", str(tmp_path / "usb"))
        old("app", "backup", "shop")
        at = old.json("app", "restore", "shop", "--list", "--from", "usb")[-1]["at"]

        network.stop(network.nodes)
        start_node(new)
        end_trial_period(network.nodes[0].client)
        wait_for(lambda: feature_level(network.nodes[0]) == NEWEST_LEVEL, what="the level is recorded", timeout_s=PATIENCE_S)
        new("up", "--yes")
        shell(new, "echo second >/data/settings")
        second = write(new, "database")
        new("app", "backup", "shop")
        later = new.json("app", "restore", "shop", "--list", "--from", "usb")[-1]["at"]
        new("backup", "target", "check", "usb")
        new("backup", "cp", f"shop:{folder}/settings", "copy", "--from", "usb", "--at", at)
        assert Path("copy").read_text() == "first"
        for moment, expected in ((at, first), (later, second)):
            new("app", "restore", "shop", "--from", "usb", "--at", moment, "--folders", "overwrite", "--yes")
            assert digests(new) == expected


@with_targets
def test_a_release_takes_its_app_back_after_the_trial_period_has_changed_it(tmp_path, monkeypatch, version):
    monkeypatch.chdir(tmp_path)
    Path("compose.yaml").write_text(COMPOSE)
    (source := tmp_path / "source").mkdir()
    with closing(LocalCluster.found(DRAFT)) as network:
        old, new = checked_out(RELEASES[version], network, source), Commands(network)
        start_node(old)
        old("image", "build", str(ROOT / "examples" / "hello"))
        old("up")
        write(old, "constant")

        network.stop(network.nodes)
        start_node(new)
        # The guest then has today's runtime, and an image that today's node has built.
        new("image", "build", str(ROOT / "examples" / "hello"))
        new("down", "--yes")
        new("up", "--yes")
        new("backup", "target", "add", "usb", str(tmp_path / "usb"))
        saved = write(new, "changing")
        new("app", "backup", "shop")
        at = new.json("app", "restore", "shop", "--list", "--from", "usb")[-1]["at"]
        last, boot_id = write(new, "changing"), shell(new, f"cat {BOOT_ID_FILE}")
        make_checkpoint(new)

        network.stop(network.nodes)
        start_node(old)
        wait_for(lambda: digests(old) == last, what="the release has adopted the guest", timeout_s=PATIENCE_S)
        assert shell(old, f"cat {BOOT_ID_FILE}") == boot_id
        old("backup", "target", "check", "usb")
        old("app", "restore", "shop", "--from", "usb", "--at", at, "--yes")
        assert digests(old) == saved
