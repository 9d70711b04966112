"""After a node restart, an app VM keeps the addresses of its mounts for as long as it may use them."""

import socket
from types import SimpleNamespace

import pytest
import trio

from formation.net.access import AllowedAccess
from formation.vmm.containers.attached.nas import POLL_S, NasClient
from tests.unit.vmm.guest.attached.test_nas_wire import MOUNT

MOUNTED = {(0xC0A80114, 2049): True}


class Host:
    """A hypervisor that has file servers, and a resolver that knows no name."""

    def __init__(self):
        self.applied = []

    def file_servers(self, _vm_id):
        return MOUNTED

    async def set_file_servers(self, _vm_id, servers):
        self.applied.append(servers)

    async def getaddrinfo(self, *_):
        raise socket.gaierror


async def follow(nursery, *, clone_of=""):
    host, access = Host(), AllowedAccess()
    trio.socket.set_custom_hostname_resolver(host)
    access.replace({("ann", "home"): {MOUNT.volume.permission: None}})
    spec = SimpleNamespace(
        name="home-web",
        app=SimpleNamespace(app="home"),
        runs_in_id="app",
        nas_mounts=[MOUNT],
        clone_of=clone_of,
        is_sealed=bool(clone_of),
    )
    record = SimpleNamespace(vm_id="web", owner="ann", spec=spec)
    state = SimpleNamespace(view=SimpleNamespace(vm=lambda _: record, vms=lambda: [record]))
    guest = SimpleNamespace(vm_id="app", process=SimpleNamespace(has_ended=False), containers={}, is_reachable=False)
    nursery.start_soon(NasClient(guest=guest, state=state, access=access, hypervisor=host).follow)
    await trio.sleep(3 * POLL_S)
    return host, access


async def test_the_addresses_outlast_a_failing_resolver_but_not_a_withdrawal(autojump_clock, nursery):
    host, access = await follow(nursery)
    assert host.applied == [MOUNTED]
    access.replace({})
    await trio.sleep(POLL_S)
    assert host.applied == [MOUNTED, {}]


@pytest.mark.xfail(
    reason="no filter can tell a read from a write in signed SMB", raises=pytest.RaisesGroup(AssertionError), strict=True
)
async def test_the_host_keeps_a_sealed_clone_from_the_port_that_accepts_writes(autojump_clock, nursery):
    host, _ = await follow(nursery, clone_of="home")
    assert MOUNTED not in host.applied
