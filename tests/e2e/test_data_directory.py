"""Follows the steps of docs/reference/operations.md that move a node's data directory to another file system."""

import re
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from formation.cli.demo.local_network import end_processes_of, local_network
from formation.core.manifest import Draft
from tests.e2e.conftest import ROOT, Commands, wait_for

pytestmark = [pytest.mark.deep("vms"), pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]


def test_a_vm_keeps_its_data_and_backups_in_a_moved_data_directory():
    draft = Draft("home", (("attic", ("/ip4/127.0.0.1/tcp/0",)),))
    with TemporaryDirectory(dir="/dev/shm") as disk, local_network(draft) as network:
        formation, (node,), moved = Commands(network), network.nodes, Path(disk) / "data"
        config = node.folder / "config.toml"
        formation("image", "build", str(ROOT / "examples" / "hello"))
        formation("vm", "create", "hello", "db", "--volume", "data=1GiB:/data")
        formation("exec", "db", "--", "sh", "-c", "echo saved >/data/rows")
        formation("backup", "create", "db", "--name", "before")
        formation("exec", "db", "--", "sh", "-c", "echo later >>/data/rows")

        network.stop()
        formation("node", "--config", str(config), "--shut-down-guests")
        subprocess.run(("mv", node.folder, moved), check=True)
        # This node has its configuration in its data directory.
        node.folder.mkdir()
        config.write_text(re.sub(r"data_dir = .*", f'data_dir = "{moved}"', (moved / config.name).read_text()))
        try:
            network.start(node)
            network.wait_until_meshed()
            read = ("exec", "db", "--", "cat", "/data/rows")
            wait_for(lambda: formation(*read, status=None).stdout == "saved\nlater\n", what="the VM is back", timeout_s=300)
            formation("vm", "recover", "db", "--to", "attic", "--point", "before", "--yes", timeout_s=300)
            assert formation(*read).stdout == "saved\n"
            assert not (node.folder / "vms").exists()
        finally:
            network.stop()
            end_processes_of(moved)
