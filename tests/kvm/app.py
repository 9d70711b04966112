"""The steps of an app whose two services share one VM."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from formation.client.cloud import Vm
from formation.core.errors import FormationError
from formation.core.units import MIB
from formation.pack.base.rootfs import prepare_base
from formation.vmm.disks.live_restore.service import WORTHWHILE_MIN_BYTES
from tests.cache import CACHE
from tests.kvm.lab import Lab, check_kvm, command, eventually, fetch, shell

CACHE_FOLDER = "cache"
"""Beside the logs of an emulated machine, which has no network: what a node needs to build the image of an app VM."""
_TARGET = "usb"
_RESTORE = ("app", "restore", "pair", "--yes", "--wait-timeout=15m")
# A new container has a new /dev/shm.
_IDENTITY = "cat /proc/sys/kernel/random/boot_id /dev/shm/word"
_HOST_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_DROP_CACHES = "sync; echo 3 >/proc/sys/vm/drop_caches"
# Identical blocks are stored once, so the random file is most of what a backup of these adds.
_FILL = f"""
cd /www/files
yes | head -c {MIB} >part
cat $(yes part | head -n {WORTHWHILE_MIN_BYTES // MIB}) >large
head -c {8 * MIB} /dev/urandom >random
md5sum random >sum
sync
"""
_VERIFY = f"cd /www/files; md5sum -cs sum; tail -c {MIB} large | cmp - part"


def export_cache(target: Path) -> None:
    base = prepare_base(CACHE, report=lambda _: None)
    for folder in (base.prepare_crun().parent, CACHE / "packages"):
        shutil.copytree(folder, target / folder.relative_to(CACHE), dirs_exist_ok=True)


def _services(lab: Lab) -> tuple[Vm, Vm]:
    return lab.cloud.vms.get("pair-front"), lab.cloud.vms.get("pair-worker")


def _up(lab: Lab, *, release: str) -> tuple[Vm, Vm]:
    """Each release gives the worker another layer and another volume, so the running VM gets new disks."""
    project = lab.cluster.folder / "pair"
    (project / "settings").mkdir(parents=True, exist_ok=True)
    (project / "settings" / "release").write_text(release)
    # The image's own service starts a process each second, which keeps a guest in an emulated machine busy.
    service = {"image": "witness", "entrypoint": "httpd -f -p 80 -h /www", "stop_grace_period": "1s"}
    shared = "files:/www/files"
    services = {
        "front": service | {"ports": ["80"], "volumes": [shared]},
        "worker": service | {"volumes": [shared, "./settings:/settings:ro", f"{release}:/own"]},
    }
    file = project / "compose.yaml"
    file.write_text(json.dumps({"name": "pair", "services": services, "volumes": {"files": None, release: None}}))
    command("up", "-f", str(file), "--yes", "--timeout=15m")
    return _services(lab)


def _write(lab: Lab, word: str) -> None:
    shell(_services(lab)[1], f"echo {word} | tee /www/files/word >/own/word; sync")


def _check(lab: Lab, word: str) -> None:
    """Both volumes hold the word, and the front serves it to the host and to the worker."""
    front, worker = _services(lab)
    words = [fetch(front, "files/word"), *shell(worker, "wget -qO- http://front/files/word; cat /own/word").split()]
    assert words == [word] * 3, f"the volumes hold {words}, not {word!r}"


def deploy(lab: Lab) -> None:
    """Two services share a kernel and a volume."""
    if (lab.logs / CACHE_FOLDER).exists():
        shutil.copytree(lab.logs / CACHE_FOLDER, CACHE, dirs_exist_ok=True)
    front, worker = _up(lab, release="first")
    identity, other = (shell(vm, f"echo kept >/dev/shm/word; {_IDENTITY}") for vm in (front, worker))
    assert identity == other, "the services run on different kernels"
    _write(lab, "deployed")
    _check(lab, "deployed")
    check_kvm(lab.cloud.vms.get("pair--vm"), lab.hypervisor)


def update(lab: Lab) -> None:
    """One service keeps running while the other is replaced."""
    identity = shell(_services(lab)[0], _IDENTITY)
    front, worker = _up(lab, release="second")
    words = shell(worker, "test ! -e /dev/shm/word; test ! -e /own/word; cat /www/files/word /settings/release").split()
    assert words == ["deployed", "second"], f"the new worker has {words}"
    assert shell(front, _IDENTITY) == identity, "the update has restarted the other service"
    _write(lab, "updated")
    _check(lab, "updated")


def back_up_and_restore(lab: Lab) -> None:
    """The second backup reads only the changes, which the hypervisor's driver has to find."""
    command("backup", "target", "add", _TARGET, str(lab.cluster.folder / _TARGET))
    for word in ("older", "saved"):
        _write(lab, word)
        command("app", "backup", "pair")
    _write(lab, "lost")
    command(*_RESTORE)
    _check(lab, "saved")


def start_early(lab: Lab) -> str:
    """QEMU runs the app on a volume that is incomplete, because a damaged file at the target holds up its transfer."""
    packs = lab.cluster.folder / _TARGET / "packs"
    _write(lab, "early")
    shell(_services(lab)[0], _FILL)
    earlier = set(packs.glob("*/*/*"))
    command("app", "backup", "pair")
    pack = max(set(packs.glob("*/*/*")) - earlier, key=lambda path: path.stat().st_size)
    _write(lab, "lost")
    if lab.hypervisor != "qemu":
        with _damaged(pack):
            assert "nothing was changed" in (output := command(*_RESTORE, status=5)), output
        _check(lab, "lost")
        return "this hypervisor waits for all data"
    with _damaged(pack):
        assert "you can use it" in (output := command(*_RESTORE, status=1)), output
        _check(lab, "early")
        _write(lab, "new")
    # The guest's own request fetches the missing block.
    shell(_services(lab)[0], _VERIFY)
    assert "all data has arrived" in (output := command(*_RESTORE)), output
    shell(vm := lab.cloud.vms.get("pair--vm"), _DROP_CACHES)
    shell(_services(lab)[0], _VERIFY)
    _check(lab, "new")
    check_kvm(vm, lab.hypervisor)
    return ""


@contextmanager
def _damaged(pack: Path) -> Iterator[None]:
    intact = pack.read_bytes()
    middle = len(intact) // 2
    pack.write_bytes(intact[:middle] + bytes(8) + intact[middle + 8 :])
    try:
        yield
    finally:
        pack.write_bytes(intact)


def run_on_host(lab: Lab) -> None:
    """This machine has Debian's kernel, all cgroup controllers and all capabilities, which the other tests may lack."""
    (project := lab.cluster.folder / "native").mkdir()
    service = {"image": "witness", "entrypoint": "httpd -f -p 80 -h /www", "stop_grace_period": "1s", "ports": ["80"]}
    service |= {"volumes": ["files:/www/files"], "mem_limit": "64m", "pids_limit": 50, "cpus": 0.5}
    # This claims the node.
    command("notify", "list")
    sizes = []
    for size in ("1GiB", "2GiB"):
        content = {"services": {"front": service}, "volumes": {"files": None}, "x-formation": {"volume_size": size}}
        (project / "compose.yaml").write_text(json.dumps(content))
        command("up", "-f", str(project / "compose.yaml"), "--on-host", "--yes", "--timeout=15m")
        front = lab.cloud.vms.get("native-front")
        sizes.append(int(shell(front, "echo word >>/www/files/word; stat -fc %b /www/files")))
    assert sizes[1] > 1.9 * sizes[0], f"the volume had {sizes} blocks"
    assert fetch(front, "files/word").split() == ["word", "word"], "the port returned another page"
    assert shell(front, f"cat {_HOST_BOOT_ID}") == _HOST_BOOT_ID.read_text().strip(), "the service runs in a VM"
    limits = shell(front, "cd /sys/fs/cgroup; cat memory.max pids.max cpu.max").split()
    assert limits == [str(64 * MIB), "50", "50000", "100000"], f"its limits are {limits}"
    command("down", "-p", "native", "--volumes", "--yes")


def move(lab: Lab) -> str:
    """The services keep running, and the VM still takes new disks on the other node."""
    _write(lab, "moved")
    identities = [shell(vm, f"echo moved >/dev/shm/word; {_IDENTITY}") for vm in _services(lab)]
    command("vm", "migrate", "pair-front", f"--to={lab.second.name}", "--timeout=15m")
    vm = lab.cloud.vms.get("pair--vm").wait_ready()
    assert vm.node == lab.second.name, f"the VM is still on {vm.node}: {vm.reason}"
    shell(vm, _DROP_CACHES)
    eventually(lambda: _check(lab, "moved"))
    assert [shell(one, _IDENTITY) for one in _services(lab)] == identities, "the move has restarted a service"
    check_kvm(vm, lab.hypervisor)
    front, worker = _up(lab, release="third")
    assert shell(worker, "cat /settings/release") == "third", "the worker has its former files"
    assert shell(front, _IDENTITY) == identities[0], "the update has restarted the other service"
    return vm.reason


def take_down(lab: Lab) -> None:
    for vm in lab.cloud.vms.list():
        if vm.name.startswith("pair-"):
            with suppress(FormationError):
                (lab.logs / f"guest-{vm.name}.log").write_bytes(b"".join(vm.logs(lines=10_000)))
    command("down", "-p", "pair", "--volumes", "--yes")
