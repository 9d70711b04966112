"""An app VM's root disk is reduced to one container's files."""

import subprocess

import pytest

from formation.backup.ext4.check import find_damage
from formation.backup.ext4.service_root import reduce_root
from formation.core.linux.packages import find_program

pytestmark = pytest.mark.slow
FILES = {
    "upper/etc/hostname": "FOREIGN app VM",
    "containers/vm-a/upper/etc/hostname": "own",
    "containers/vm-a/upper/run/pid": "FOREIGN boot",
    "containers/vm-a/root.vm-a.3": "",
    "containers/vm-b/upper/deep/er/FOREIGN": "FOREIGN service",
}


def test_nothing_of_the_other_services_stays(tmp_path):
    for name, text in FILES.items():
        (tmp_path / "tree" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "tree" / name).write_text(text)
    image = tmp_path / "disk.raw"
    subprocess.check_output((find_program("mke2fs"), "-q", "-t", "ext4", "-b", "4096", "-d", tmp_path / "tree", image, "16M"))
    with image.open("rb") as disk:
        assert not reduce_root(disk.fileno(), "vm-c")
        assert image.read_bytes().count(b"FOREIGN") == 4
        assert reduce_root(disk.fileno(), "vm-a")
        assert image.read_bytes().count(b"FOREIGN") == 0
        assert reduce_root(disk.fileno(), "")
        assert not find_damage(disk.fileno())
    assert subprocess.check_output((find_program("debugfs"), "-R", "cat /upper/etc/hostname", image)) == b"own"
