"""What a Compose file gets of the host, and that only the caller can choose the host."""

from __future__ import annotations

from pathlib import Path

import pytest

from formation.compose.app import load_app, mapped_for
from formation.compose.definition import AppDefinition, Finding
from formation.compose.load.model import ComposeError
from formation.core.model.workload.guest import GuestOptions
from formation.core.model.workload.host.on_host import NEED_COUNT_MAX, HostDevice, HostMount, OnHost
from tests.unit.compose.mapping.apps import errors, load, one, text_of

SOCKET = "/var/run/docker.sock:/var/run/docker.sock"
HOST_ONLY = (
    "devices: [/dev/kmsg]",
    "devices: [vendor.com/fpga=0]",
    "gpus: all",
    "pid: host",
    "volumes: ['/proc:/host/proc:ro']",
    "deploy: {resources: {reservations: {devices: [{driver: cdi, device_ids: [vendor.com/fpga=0], capabilities: [x]}]}}}",
)


def on_host(directory: Path, text: str) -> AppDefinition:
    (directory / "compose.yaml").write_text(text)
    return load_app(directory=directory, name="shop", environ={}, is_on_host=True)


def anywhere(directory: Path, text: str) -> AppDefinition:
    (directory / "compose.yaml").write_text(text)
    return load_app(directory=directory, name="shop", environ={}, may_use_host=True)


def guest(app: AppDefinition, name: str = "web") -> GuestOptions:
    return next(each for each in app.services if each.name == name).fields.get("guest", GuestOptions())


def needs(app: AppDefinition, name: str = "web") -> OnHost:
    return guest(app, name).on_host or OnHost()


def permissions(app: AppDefinition) -> set[str]:
    return {each.permission for each in app.access}


def awaited(app: AppDefinition) -> tuple[str, ...]:
    container = app.services[0].container
    assert container is not None
    return container.required_access


def limitations(app: AppDefinition) -> tuple[Finding, ...]:
    return tuple(each for each in app.warnings if each.is_limitation)


def reserving(request: str) -> str:
    return f"deploy: {{resources: {{reservations: {{devices: [{{{request}}}]}}}}}}"


@pytest.mark.parametrize("keys", HOST_ONLY)
def test_file_that_needs_the_host_fails_unless_the_caller_accepts_that(tmp_path: Path, keys: str) -> None:
    in_vm = errors(tmp_path, one(keys))
    app = anywhere(tmp_path, one(keys))
    assert (app.is_on_host, app.vm_errors, app.wants_host) == (True, in_vm, None)
    assert "host-kernel" in awaited(app)
    with pytest.raises(ComposeError):
        mapped_for(app, is_on_host=False)


@pytest.mark.parametrize(
    "keys", ["devices: [/dev/dri]", "privileged: true", "network_mode: host", "device_cgroup_rules: ['c 189:* rmw']"]
)
def test_file_that_runs_in_a_vm_stays_there(tmp_path: Path, keys: str) -> None:
    app = anywhere(tmp_path, one(keys))
    assert (app.is_on_host, needs(app), "host-kernel" in permissions(app)) == (False, OnHost(), False)


@pytest.mark.parametrize("setting", ["on_host: true", "vm: host"])
def test_no_setting_chooses_the_host(tmp_path: Path, setting: str) -> None:
    for text in (one(f"x-formation: {{{setting}}}"), one("", f"x-formation: {{{setting}}}")):
        with pytest.raises(ComposeError):
            anywhere(tmp_path, text)


def test_plain_app_asks_only_for_the_kernel(tmp_path: Path) -> None:
    app = on_host(tmp_path, one(""))
    assert (app.is_on_host, permissions(app), awaited(app), app.warnings) == (True, {"host-kernel"}, (), ())


@pytest.mark.parametrize(
    ("keys", "device"),
    [
        ("devices: [/dev/kmsg]", HostDevice(source="/dev/kmsg", path="/dev/kmsg")),
        ("devices: ['/dev/sda:r']", HostDevice(source="/dev/sda", path="/dev/sda", access="r")),
        ("devices: ['/dev/bus/usb/:/dev/usb:rw']", HostDevice(source="/dev/bus/usb", path="/dev/usb", access="rw")),
        ("devices: ['/dev/sda:/dev/disk', '/dev/sdb:/dev/disk']", HostDevice(source="/dev/sdb", path="/dev/disk")),
        ("devices: [/dev/dri]", HostDevice(source="/dev/dri", path="/dev/dri", is_optional=True)),
        ("volumes: ['/dev/dri:/dev/dri']", HostDevice(source="/dev/dri", path="/dev/dri", is_optional=True)),
    ],
)
def test_device_needs_its_permission(tmp_path: Path, keys: str, device: HostDevice) -> None:
    app = on_host(tmp_path, one(keys))
    assert (needs(app), permissions(app), app.warnings) == (OnHost(devices=(device,)), {"host-kernel", device.source}, ())
    assert awaited(app) == (() if device.is_optional else (device.source, "host-kernel"))


def test_rules_groups_and_rights(tmp_path: Path) -> None:
    keys = "device_cgroup_rules: ['c  189:* rmw', 'c 189:* rmw'], group_add: [video, 109], cap_add: [SYS_RAWIO, CHOWN]"
    app = on_host(tmp_path, one(f"{keys}, devices: [/dev/net/tun]"))
    assert (needs(app).device_rules, guest(app).groups) == (("c 189:* rmw",), ("video", "109"))
    assert permissions(app) == {"host-kernel", "device-rule:c 189:* rmw", "cap:SYS_RAWIO", "/dev/net/tun"}


@pytest.mark.parametrize(
    ("keys", "names"),
    [
        ("devices: [nvidia.com/gpu=1]", ["nvidia.com/gpu=1"]),
        ("gpus: all", ["nvidia.com/gpu=all"]),
        ("gpus: [{count: 2}]", ["nvidia.com/gpu=0", "nvidia.com/gpu=1"]),
        ("runtime: nvidia", ["nvidia.com/gpu=all"]),
        ("runtime: nvidia, environment: {NVIDIA_VISIBLE_DEVICES: '0, 2'}", ["nvidia.com/gpu=0", "nvidia.com/gpu=2"]),
        ("runtime: nvidia, environment: {NVIDIA_VISIBLE_DEVICES: void}", []),
        (reserving("capabilities: [gpu], count: -1"), ["nvidia.com/gpu=all"]),
        (reserving("driver: nvidia, capabilities: [compute], device_ids: [GPU-3a23]"), ["nvidia.com/gpu=GPU-3a23"]),
        (reserving("driver: amd, capabilities: [gpu]"), ["amd.com/gpu=all"]),
        (reserving("driver: cdi, capabilities: [gpu], device_ids: [intel.com/gpu=card0]"), ["intel.com/gpu=card0"]),
        ("gpus: all, devices: [/dev/nvidia0, nvidia.com/gpu=1], x-formation: {gpus: none}", []),
    ],
)
def test_gpu_is_a_cdi_device(tmp_path: Path, keys: str, names: list[str]) -> None:
    app = on_host(tmp_path, one(keys))
    assert needs(app) == OnHost(cdi_devices=tuple(names))
    assert permissions(app) == {"host-kernel", *(f"cdi:{each}" for each in names)}


def test_service_with_the_model_of_a_gpu_keeps_its_own_vm(tmp_path: Path) -> None:
    app = on_host(tmp_path, one("gpus: all, x-formation: {gpus: RTX5090}", "  db: {image: db}"))
    assert {each.name: each.grouping.is_container for each in app.services} == {"web": False, "db": True}
    assert permissions(app) == {"host-kernel"}


def test_service_that_joins_another_has_the_same_namespaces_of_the_host(tmp_path: Path) -> None:
    others = "  a: {image: a, pid: 'service:web', network_mode: 'service:web'}\n  b: {image: b, pid: 'service:a'}\n"
    app = on_host(tmp_path, one("pid: host, network_mode: host", others))
    assert needs(app) == needs(app, "a") == OnHost(shares_pids=True, shares_network=True)
    assert needs(app, "b") == OnHost(shares_pids=True)


def test_host_network_has_no_published_ports_address_or_resolver_of_its_own(tmp_path: Path) -> None:
    keys = "network_mode: host, ports: ['80:80'], dns: [192.168.1.1], extra_hosts: ['gateway:host-gateway']"
    app = on_host(tmp_path, one(keys))
    (web,) = app.services
    assert (permissions(app), web.fields.get("publish", ())) == ({"host-kernel", "host-network"}, ())
    assert (web.publishes_exposed_ports, guest(app).extra_hosts) == (False, (("gateway", "127.0.0.1"),))
    assert ("no effect here: ports" in text_of(app.warnings), "dns is ignored" in text_of(app.warnings)) == (True, True)


def test_host_network_with_a_lan_address_is_that_address(tmp_path: Path) -> None:
    app = on_host(tmp_path, one("network_mode: host, x-formation: {lan_address: 192.168.1.53}"))
    assert (needs(app), "lan-address" in permissions(app)) == (OnHost(), True)


@pytest.mark.parametrize(
    ("source", "target", "options", "warning"),
    [
        ("/", "/host", ":ro,rslave", ""),
        ("/sys", "/sys", ":ro", ""),
        ("/run/dbus", "/run/dbus", "", ""),
        ("/dev", "/dev", "", ""),
        ("/srv/agent.sock", "/agent.sock", "", ""),
        ("/mnt/disk1", "/dev/sda1", ":ro", ""),
        ("/var/log", "/logs", "", "/var/log is mounted read-only"),
    ],
)
def test_system_path_is_read_only(tmp_path: Path, source: str, target: str, options: str, warning: str) -> None:
    app = on_host(tmp_path, one(f"volumes: ['{source}:{target}{options}']"))
    assert needs(app) == OnHost(mounts=(HostMount(source=source, path=target),))
    assert permissions(app) == {"host-kernel", f"read:{source}"}
    assert (len(app.warnings), warning in text_of(app.warnings)) == (bool(warning), True)


@pytest.mark.parametrize("mount", [SOCKET, "/var/run:/var/run"])
def test_docker_socket_is_never_the_hosts(tmp_path: Path, mount: str) -> None:
    app = on_host(tmp_path, one(f"volumes: ['{mount}']"))
    assert (needs(app), permissions(app)) == (OnHost(), {"host-kernel", "docker-api"})


def test_only_a_system_path_follows_the_hosts_mounts(tmp_path: Path) -> None:
    app = on_host(tmp_path, one("volumes: ['/:/host:ro,rslave', './media:/media:rslave']"))
    assert "no effect here: volumes.bind.propagation" in text_of(app.warnings)


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ("volumes: ['/var/lib/docker/containers:/logs:ro']", "none of Formation's apps"),
        ("volumes: ['/:/host:ro', '/proc:/host/proc:ro', './data:/host/data']", "hides its mount at /host/data"),
        ("volumes: ['/:/srv']", "/ is mounted read-only"),
        ("sysctls: {vm.max_map_count: 1, kernel.shmmax: 1, net.core.somaxconn: 1}", "vm.max_map_count is not set"),
        ("network_mode: host, sysctls: {net.ipv4.ip_forward: 1}", "net.ipv4.ip_forward is not set"),
        ("post_start: [{command: mount, privileged: true}]", "only the rights of its service"),
    ],
)
def test_what_the_host_does_not_give_is_a_limitation(tmp_path: Path, keys: str, message: str) -> None:
    (finding,) = limitations(on_host(tmp_path, one(keys)))
    assert message in finding.message


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ("devices: [/etc/shadow]", "is not below /dev"),
        ("devices: [/dev/../etc/shadow]", "is not below /dev"),
        ("devices: ['${STICK}:/dev/stick']", "has no path on the host"),
        ("devices: ['/dev/sda:/disk']", "cannot be at '/disk'"),
        ("devices: ['/dev/sda:/dev/sda:rx']", "is not a device's permissions"),
        ('devices: ["/dev/a\\nb"]', "is not a valid path"),
        (f"devices: [/dev/{'a' * 300}]", "is not a valid path"),
        (f"devices: [{', '.join(f'/dev/sg{each}' for each in range(NEED_COUNT_MAX + 1))}]", "more than 32 devices"),
        ("device_cgroup_rules: ['c 189 rmw']", "is not a device rule"),
        (reserving("capabilities: [tpu]"), "can be reserved"),
        (reserving("driver: other, capabilities: [gpu]"), "can be reserved"),
        (reserving("driver: cdi, capabilities: [gpu]"), "device_ids are missing or invalid"),
        (reserving("capabilities: [gpu], device_ids: ['a b']"), "device_ids are missing or invalid"),
        ("volumes: ['/proc:/run/formation/x:ro']", "is reserved"),
        ("volumes: ['/run/dbus:/run']", "is reserved"),
        ("volumes: ['./agent.sock:/agent.sock']", "needs an absolute path"),
        ("pid: 'other:x'", "is not supported"),
        ("network_mode: other", "is not supported"),
    ],
)
def test_bad_input_is_an_error_that_mentions_no_vm(tmp_path: Path, keys: str, message: str) -> None:
    with pytest.raises(ComposeError) as caught:
        on_host(tmp_path, one(keys))
    assert (message in text_of(caught.value.findings), "VM" in text_of(caught.value.findings)) == (True, False)


@pytest.mark.parametrize(
    ("image", "keys"),
    [
        ("jellyfin", "devices: [/dev/dri]"),
        ("home-assistant", "volumes: ['/run/dbus:/run/dbus:ro']"),
        ("henrygd/beszel-agent", f"volumes: ['{SOCKET}']"),
    ],
)
def test_limitation_that_the_host_cures_offers_it(tmp_path: Path, image: str, keys: str) -> None:
    app = load(tmp_path, f"services:\n  web: {{image: {image}, {keys}}}\n")
    (cured,), (warning,) = app.vm_limitations, limitations(app)
    assert (app.is_on_host, cured.message, "formation up --on-host" in warning.hint) == (False, warning.message, True)
    assert mapped_for(app, is_on_host=True).warnings == ()


@pytest.mark.parametrize(
    ("image", "keys"),
    [
        ("portainer/portainer-ce", f"volumes: ['{SOCKET}']"),
        ("traefik", f"network_mode: host, volumes: ['{SOCKET}']"),
        ("jellyfin", "devices: [/dev/dri], x-formation: {vm: own}"),
        ("jellyfin", "devices: ['/dev/dri:/gpu']"),
    ],
)
def test_limitation_that_the_host_does_not_cure_offers_nothing(tmp_path: Path, image: str, keys: str) -> None:
    app = load(tmp_path, f"services:\n  web: {{image: {image}, {keys}}}\n")
    assert (len(limitations(app)), app.vm_limitations, "--on-host" in text_of(app.warnings)) == (1, (), False)


def test_file_that_fails_in_both_places_has_the_errors_of_the_host(tmp_path: Path) -> None:
    with pytest.raises(ComposeError) as caught:
        anywhere(tmp_path, one("pid: host, devices: ['/dev/sda:/disk']"))
    assert [each.message for each in caught.value.findings] == ["service web: the device /dev/sda cannot be at '/disk'"]


def test_a_search_engine_is_told_of_the_hosts_limit_only_there(tmp_path: Path) -> None:
    text = "services: {search: {image: 'opensearchproject/opensearch:3'}}"
    assert "vm.max_map_count" in text_of(on_host(tmp_path, text).warnings)
    assert "vm.max_map_count" not in text_of(load(tmp_path, text).warnings)
