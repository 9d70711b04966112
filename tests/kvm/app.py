"""The step in which an app's services share one VM."""

from __future__ import annotations

import json
import shutil
from contextlib import suppress
from pathlib import Path

from formation.client.cloud import Vm
from formation.core.errors import FormationError
from formation.pack.base.rootfs import prepare_base
from tests.cache import CACHE
from tests.kvm.lab import Lab, command, fetch, shell

CACHE_FOLDER = "cache"
"""Beside the logs of an emulated machine, which has no network: what a node needs to build the image of an app VM."""
# A new container has a new /dev/shm.
_IDENTITY = "cat /proc/sys/kernel/random/boot_id /dev/shm/word"


def export_cache(target: Path) -> None:
    base = prepare_base(CACHE, report=lambda _: None)
    for folder in (base.prepare_crun().parent, CACHE / "packages"):
        shutil.copytree(folder, target / folder.relative_to(CACHE), dirs_exist_ok=True)


def deploy(lab: Lab, *, release: str) -> tuple[Vm, Vm]:
    service = {"image": "witness", "volumes": ["files:/www/files"], "stop_grace_period": "1s"}
    services = {"front": service | {"ports": ["80"]}, "worker": service | {"environment": {"RELEASE": release}}}
    file = lab.cluster.folder / "compose.yaml"
    file.write_text(json.dumps({"name": "pair", "services": services, "volumes": {"files": None}}))
    command("up", "-f", str(file), "--timeout=15m")
    return lab.cloud.vms.get("pair-front"), lab.cloud.vms.get("pair-worker")


def run_app(lab: Lab) -> None:
    """Two services share a kernel and a volume, and one keeps running while the other is updated."""
    if (lab.logs / CACHE_FOLDER).exists():
        shutil.copytree(lab.logs / CACHE_FOLDER, CACHE, dirs_exist_ok=True)
    try:
        front, worker = deploy(lab, release="first")
        identity, other = (shell(vm, f"echo kept >/dev/shm/word; {_IDENTITY}") for vm in (front, worker))
        assert identity == other, "the services run on different kernels"
        shell(worker, "echo $RELEASE >>/www/files/log")

        front, worker = deploy(lab, release="second")
        shell(worker, "test ! -e /dev/shm/word; echo $RELEASE >>/www/files/log")
        assert shell(front, _IDENTITY) == identity, "the update has restarted the other service"
        for page in (fetch(front, "files/log"), shell(worker, "wget -qO- http://front/files/log")):
            assert page.split() == ["first", "second"], f"the shared volume holds {page!r}"
    finally:
        vms = [vm for vm in lab.cloud.vms.list() if vm.name.startswith("pair-")]
        for vm in vms:
            with suppress(FormationError):
                (lab.logs / f"guest-{vm.name}.log").write_bytes(b"".join(vm.logs(lines=10_000)))
        if vms:
            command("down", "-p", "pair", "--volumes", "--yes")
