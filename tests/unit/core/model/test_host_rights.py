from formation.core.model.workload.container import ContainerOptions
from formation.core.model.workload.guest import GuestOptions
from formation.core.model.workload.host.on_host import HostDevice, HostMount, OnHost
from formation.core.model.workload.host_rights import as_clone, as_on_host, host_permissions

NEEDS = OnHost(
    devices=tuple(HostDevice(source=each, path=each) for each in ("/dev/dri", "/dev/sda")),
    mounts=tuple(HostMount(source=each, path=f"/host{each}") for each in ("/proc", "/run/dbus")),
    device_rules=("c 189:* rmw",),
    cdi_devices=("nvidia.com/gpu=all", "example.org/relay=0"),
    shares_pids=True,
    shares_network=True,
)


def test_all_beyond_dockers_defaults_needs_a_permission():
    container = ContainerOptions(
        added_capabilities=("CHOWN", "SYS_RAWIO"), has_seccomp=False, kernel_files={"/dev/fuse": "fuse"}
    )
    assert set(host_permissions(GuestOptions(container=container, on_host=NEEDS))) == {
        *("host-kernel", "host-pids", "host-network", "unconfined", "cap:SYS_RAWIO", "read:/proc", "read:/run/dbus"),
        *("/dev/dri", "/dev/sda", "/dev/fuse", "device-rule:c 189:* rmw", "cdi:nvidia.com/gpu=all", "cdi:example.org/relay=0"),
    }
    assert host_permissions(GuestOptions(container=ContainerOptions())) == ["host-kernel"]


def test_a_clone_keeps_only_what_cannot_act_on_the_outside():
    guest = as_on_host(GuestOptions(container=ContainerOptions(is_privileged=True), on_host=NEEDS))
    harmless = {"host-kernel", "cap:NET_ADMIN", "cap:IPC_LOCK", "cap:SYS_NICE", "cap:SYS_RESOURCE"}
    kept = set(host_permissions(as_clone(guest, host_permissions(guest))))
    assert kept == {*harmless, "/dev/dri", "read:/proc", "cdi:nvidia.com/gpu=all"}
    assert host_permissions(as_clone(guest, ["host-kernel"])) == ["host-kernel"]
