"""Measurements of real ext4 images, compared with what e2fsprogs counts."""

import os
import re
import subprocess

import pytest

from formation.core.linux.packages import find_program
from formation.core.units import GIB, MIB
from formation.vmm.hypervisor.process.disk_meter import measure_disks
from tests.unit.backup.ext4_images import BLOCK_SIZE, debugfs, overwrite


@pytest.mark.parametrize("features", ["64bit", "^64bit", "meta_bg,^resize_inode"])
def test_use_comes_from_the_groups_because_a_mounted_superblock_is_stale(tmp_path, features):
    image, data = tmp_path / "volume-data.raw", tmp_path / "data"
    data.write_bytes(os.urandom(3 * MIB))
    subprocess.run((find_program("mke2fs"), "-qF", "-t", "ext4", "-O", features, "-E", "nodiscard", image, "20G"), check=True)
    empty = measure_disks(tmp_path)["data"].inside
    debugfs(image, f"write {data} data")
    free_blocks = int(re.search(r"Free blocks: +(\d+)", debugfs(image, "stats -h"))[1])
    debugfs(image, "ssv free_blocks_count 1")
    space = measure_disks(tmp_path)["data"]
    assert (space.size_bytes, space.stored_bytes) == (20 * GIB, image.stat().st_blocks * 512)
    assert space.inside.free_bytes == free_blocks * BLOCK_SIZE - 16 * MIB
    assert empty.used_bytes < 5 * MIB
    assert space.inside.used_bytes - empty.used_bytes == 3 * MIB
    assert space.inside.used_inode_count == empty.used_inode_count + 1


def test_another_format_counts_by_its_file_and_a_link_is_not_followed(tmp_path):
    (image := tmp_path / "disk.raw").touch()
    os.truncate(image, GIB)
    overwrite(image, 0, b"XFSB" * (MIB // 4))
    (tmp_path / "volume-data.raw").symlink_to(image)
    ((name, space),) = measure_disks(tmp_path).items()
    assert (name, space.inside.used_bytes, space.inside.free_bytes) == ("root", MIB, GIB - MIB)
