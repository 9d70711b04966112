"""What keeps a path from being replaced."""

import os
import subprocess
from contextlib import contextmanager

import pytest

from formation.apps.from_docker.objects import Inventory
from formation.apps.to_docker.destinations import BoundPath, path_problems

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root")]


@contextmanager
def bind_mounted(source, point):
    for directory in (source, point):
        directory.mkdir(parents=True, exist_ok=True)
    subprocess.run(("mount", "--bind", source, point), check=True)
    try:
        yield
    finally:
        subprocess.run(("umount", point), check=True)


@pytest.mark.parametrize(("point", "is_refused"), [("data", True), ("data/my films/4k", True), ("data2", False)])
def test_a_path_with_a_mount_is_refused_before_the_app_stops(tmp_path, point, is_refused):
    bound = BoundPath(label="./data", path=tmp_path / "data", parts=())
    with bind_mounted(tmp_path / "elsewhere", tmp_path / point):
        problems = list(path_problems(bound, Inventory(project="shop"), in_use=()))
    assert ["is a mount point" in each.message for each in problems] == [True] * is_refused
