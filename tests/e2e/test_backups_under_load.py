"""An app with PostgreSQL, a volume of uploads and a host folder is backed up under a writing client, on a nearly full disk."""

import hashlib
import json
import os
import shutil
import subprocess
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import httpx
import pytest

from formation.cli.demo.machines import Machines
from formation.client.copies.lookup import time_text
from formation.core.units import KIB, MIB
from tests.e2e.app_images import hub_mirror
from tests.e2e.conftest import Commands
from tests.e2e.test_compose import NEEDS_REGISTRY, PATIENCE_S

pytestmark = [
    pytest.mark.deep("backups"),
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.timeout(2400),
    NEEDS_REGISTRY,
    pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("restic"), reason="needs root and restic"),
]

BACKUP_COUNT = 10
FREE_SHARE = 0.2
# More than the 0.55 GiB that the disk has above the node's reserve.
VIDEO_MIB = 700
NO_POINT = "gallery's VM got no point in the cluster, to save its node's space"
PORT = 18_056
URL = f"http://127.0.0.1:{PORT}/"


@contextmanager
def small_disk(tmp_path):
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(["mke2fs", "-q", "-t", "ext4", "-m", "0", tmp_path / "disk.img", "8G"], check=True)
        subprocess.run(["mount", "-o", "loop", tmp_path / "disk.img", folder], check=True)
        try:
            yield Path(folder)
        finally:
            subprocess.run(["umount", "--lazy", folder], check=True)
            (tmp_path / "disk.img").unlink()


def fill(disk):
    usage = shutil.disk_usage(disk)
    with (disk / "other-files").open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, usage.free - int(FREE_SHARE * usage.total))


def upload_until(stopped, acknowledged):
    with httpx.Client(trust_env=False, timeout=60) as client:
        while not stopped.wait(0.05):
            acknowledged.append(client.post(URL, content=os.urandom(16 * KIB)).json())


def back_up_under_load(formation):
    """Return each backup's time, and the uploads that were acknowledged before it began."""
    stopped, acknowledged, backups = threading.Event(), [], []
    with ThreadPoolExecutor() as pool:
        uploading = pool.submit(upload_until, stopped, acknowledged)
        try:
            for _ in range(BACKUP_COUNT):
                time.sleep(2)
                before = set(acknowledged)
                (row,) = json.loads(formation("app", "backup", "gallery", "-o", "json", timeout_s=PATIENCE_S).stdout)
                assert [text.partition(";")[0] for text in row["warnings"]] == [NO_POINT]
                assert len(acknowledged) > len(before)
                backups.append((time_text(row["taken_ms"]), before))
                print(f"{len(before)} uploads: {row}")
        finally:
            stopped.set()
        uploading.result()
    return backups


def test_each_backup_has_the_file_of_every_row(tmp_path, monkeypatch):
    compose = Path(__file__).with_name("gallery_app") / "compose.yaml"
    photos, usb, words = tmp_path / "photos", str(tmp_path / "usb"), str(tmp_path / "words.txt")
    photos.mkdir()
    with hub_mirror(tmp_path / "registry", "postgres:15", "python:3.11-slim") as registry, small_disk(tmp_path) as disk:
        with monkeypatch.context() as patch:
            patch.setattr(tempfile, "tempdir", str(disk))
            old = Machines(node_settings=(f'registry_mirrors = ["docker.io={registry.host}", "docker.io=none"]',))
        with closing(old):
            old.found("home", "attic")
            formation = Commands(old.cluster, {"PHOTOS": str(photos), "PORT": str(PORT)})
            formation("key", "backup", words)
            formation("up", "-f", str(compose), "--yes", timeout_s=PATIENCE_S)
            # The odd size of the seed makes all blocks differ.
            video = (
                f"head -c {MIB + 1} /dev/urandom >/tmp/seed; cat $(yes /tmp/seed | head -n {VIDEO_MIB}) >/uploads/video; sync"
            )
            formation("vm", "exec", "gallery-web", "--", "sh", "-c", video, timeout_s=PATIENCE_S)
            fill(disk)
            free_bytes = shutil.disk_usage(disk).free
            formation("backup", "target", "add", "usb", usb)
            backups = back_up_under_load(formation)
            assert free_bytes - shutil.disk_usage(disk).free < VIDEO_MIB * MIB / 4
    shutil.rmtree(photos)
    with closing(Machines(node_settings=('registry_mirrors = ["docker.io=none"]',))) as new:
        new.found("again", "cellar", options=("--key", words))
        formation = Commands(new.cluster)
        for at, before in backups:
            for path in photos.glob("*"):
                path.unlink()
            formation("app", "restore", "gallery", "--from", usb, "--at", at, "--yes", timeout_s=PATIENCE_S)
            found = httpx.get(URL, trust_env=False, timeout=120).json()
            rows, files = set(found["rows"]), set(found["files"])
            assert before <= rows <= files, at
            assert len(files - rows) <= 1, at
            assert rows <= {hashlib.sha256(path.read_bytes()).hexdigest() for path in photos.iterdir()}, at
