"""What the tests of apps on the host share."""

import os
from contextlib import suppress
from pathlib import Path

from tests.e2e.homelab.test_nas import sh


def is_on_host(node, service):
    """The two kernels can have the same version, but not the same id."""
    boot_id = Path("/proc/sys/kernel/random/boot_id")
    return sh(node, service, f"cat {boot_id}") == boot_id.read_text()


def leftovers(node):
    """Return the loop devices, cgroups, mounts and processes of a node's VMs. A namespace ends with the last two."""
    data, found = str(node.directory / "data"), []
    vm_ids = [each.name for each in Path(data).glob("**/vm-*") if each.is_dir()]
    for path in Path("/sys/block").glob("loop*/loop/backing_file"):
        with suppress(OSError):
            if any(each in (file := path.read_text()) for each in (data, *vm_ids)):
                found.append(file)
    found += (path for path, _, _ in os.walk("/sys/fs/cgroup") if any(each in path for each in vm_ids))
    found += (line for line in Path("/proc/self/mounts").read_text().splitlines() if data in line)
    return [*found, *(f"process {pid}" for pid in processes_of(vm_ids))]


def processes_of(vm_ids):
    """Return the members of these VMs' cgroups, and their guards."""
    pids = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            places = (process / "cgroup").read_text() + os.readlink(process / "cwd")
            pids += [int(process.name)] if any(each in places for each in vm_ids) else []
    return pids
