"""The checks of a VM's disks before a boot."""

from types import SimpleNamespace

import pytest
import trio

from formation.core.errors import HostError
from formation.vmm.disks.integrity import CHECK_CONCURRENCY_MAX, DiskIntegrity

pytestmark = pytest.mark.usefixtures("autojump_clock")

NAMES = {f"volume{number}" for number in range(2 * CHECK_CONCURRENCY_MAX)}
CHECK_S = 1.0


class SlowChecks:
    def __init__(self, *, unreadable=""):
        self.unreadable, self.replayed = unreadable, set()

    async def find_damage(self, vm_id, name, *, replays, is_thorough):
        if name == self.unreadable:
            raise HostError(f"cannot read {name}")
        await trio.sleep(CHECK_S)
        self.replayed.add(name)
        return ""

    async def prepare(self):
        retention = SimpleNamespace(disk_names=lambda _: NAMES)
        integrity = DiskIntegrity(node_id="", state=None, hypervisor=self, retention=retention, live=None, on_retained=None)
        await integrity.prepare(SimpleNamespace(vm_id="vm-aaaaaaaaaaaaaaaa"), NAMES)


async def test_several_disks_are_checked_at_once():
    checks, began_s = SlowChecks(), trio.current_time()
    await checks.prepare()
    assert (checks.replayed, trio.current_time() - began_s) == (NAMES, 2 * CHECK_S)


async def test_an_unreadable_disk_stops_the_boot_but_no_other_replay():
    checks = SlowChecks(unreadable="volume1")
    with pytest.raises(HostError, match="cannot read volume1"):
        await checks.prepare()
    assert checks.replayed == NAMES - {"volume1"}
