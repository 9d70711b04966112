"""SIGKILL of a node at steps of a real VM's lifecycle: the restarted node continues and leaves nothing.

`test_faults` covers every step with fake hypervisors.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Callable

import pytest
import trio

from formation.vmm.disks.catalog import DiskCatalog, Entry
from formation.vmm.hypervisor.detect import PROGRAM
from formation.vmm.ledger import Ledger, LedgerEntry
from tests.unit.vmm.fakes import run_vmm
from tests.unit.vmm.machines import hypervisors_in
from tests.unit.vmm.real_guest import manager_life
from tests.unit.vmm.real_guest.inventory import Site
from tests.unit.vmm.real_guest.manager_life import MOMENTS, delete_vm, make_manager, request_vm
from tests.unit.vmm.real_guest.node_life import VM

pytestmark = [
    pytest.mark.vm,
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which(PROGRAM) is None, reason="QEMU is not installed: apt install qemu-system-x86"),
]
WITHIN_S = 60


async def until(is_so: Callable[[], bool]) -> None:
    with trio.fail_after(WITHIN_S):
        while not is_so():  # noqa: ASYNC110 - processes
            await trio.sleep(0.05)


@pytest.mark.parametrize("moment", MOMENTS)
@pytest.mark.deep("guests")
async def test_killed_node_continues_after_a_restart(site: Site, moment: str) -> None:
    """A VM that should run has exactly one process, and a deleted VM leaves nothing."""
    folder = site.root.parent
    # Create the node's own files, which outlive any VM, before the inventory.
    ledger, net = Ledger(site.root), make_manager(folder).net
    await ledger.add(VM, LedgerEntry(name="", trace_id=""))
    await ledger.remove(VM)
    catalog = DiskCatalog(ledger.folder)
    await catalog.put(VM, Entry())
    await catalog.put(VM, None)
    await net.attach_nic(VM, ())
    await net.detach_nic(VM)
    before = site.inventory()
    arguments = [manager_life.__file__, str(folder), str(site.port), moment]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    done = await trio.run_process([sys.executable, *arguments], check=False, capture_stdout=True, env=environment)
    assert done.returncode == -9
    survivors = hypervisors_in(folder)
    rig = make_manager(folder)
    is_deleted = list(MOMENTS).index(moment) > list(MOMENTS).index("it runs")
    if is_deleted:
        delete_vm(rig)
    else:
        request_vm(rig, site.port)
    async with trio.open_nursery() as nursery:
        await nursery.start(run_vmm, rig.service)
        if not is_deleted:
            await until(lambda: rig.service.statistics()["running"] == 1)
            assert len(hypervisors_in(folder)) == 1
            assert hypervisors_in(folder) == survivors or not moment.startswith("it runs")
            delete_vm(rig)
            await rig.service.reconcile_vm(VM)
        await until(lambda: not rig.service.statistics()["held"] and not rig.service.statistics()["working"])
        nursery.cancel_scope.cancel()
    assert not make_manager(folder).net.leases()
    assert not Ledger(site.root).vm_ids()
    assert site.inventory() == before
