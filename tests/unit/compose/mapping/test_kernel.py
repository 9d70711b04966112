"""Which services get the kernel's optional modules."""

import pytest

from formation.compose.history import History
from formation.compose.mapping.grouping.app_vm import APP_VM_BUILD, APP_VM_BUILD_WITH_MODULES
from formation.core.model.workload.guest import GuestOptions
from formation.core.model.workload.vpn import VPN_SYSCTL
from tests.unit.compose.mapping.apps import errors, load, one, text_of

SHARED, OWN = "x-formation: {vm: shared}", "x-formation: {vm: own}"


@pytest.mark.parametrize(
    ("keys", "files"),
    [
        ("cap_add: [cap_net_admin]", {}),
        ("cap_add: [SYS_ADMIN]", {}),
        ("privileged: true", {}),
        ("device_cgroup_rules: ['c 10:200 rwm']", {}),
        ("devices: [/dev/fuse, '/dev/net/tun:/dev/tun:rwm']", {"/dev/fuse": "fuse", "/dev/tun": "tun"}),
        ("volumes: ['/dev/net:/dev/net', '/lib/modules/:/lib/modules:ro']", {"/dev/net/tun": "tun", "/lib/modules": "modules"}),
    ],
)
def test_a_service_that_asks_gets_them_in_either_kind_of_vm(tmp_path, keys, files):
    app = load(tmp_path, one(keys, SHARED))
    options = app.services[0].container
    assert (options.needs_modules, options.kernel_files, app.app_vm.build) == (True, files, APP_VM_BUILD_WITH_MODULES)
    assert load(tmp_path, one(keys, OWN)).services[0].needs_modules


@pytest.mark.parametrize("keys", ["cap_add: [NET_RAW]", "device_cgroup_rules: ['c 188:* rmw']", f"privileged: true, {OWN}"])
def test_an_app_vm_does_without_them_otherwise(tmp_path, keys):
    assert load(tmp_path, one(keys, f"  db: {{image: db}}\n{SHARED}")).app_vm.build == APP_VM_BUILD


def test_the_network_of_another_project_is_refused_without_an_offer_to_drop_it(tmp_path):
    (finding,) = found = errors(tmp_path, one("network_mode: 'container:gluetun'"))
    assert "make the two projects one" in text_of(found)
    assert finding.omission is None


@pytest.mark.parametrize(("port", "permissions"), [("443:51820/udp", ["lan", "host"]), ("6881:6881/udp", [])])
def test_only_a_vpn_server_asks_for_the_lan(tmp_path, port, permissions):
    app = load(tmp_path, one(f"cap_add: [NET_ADMIN], ports: ['{port}']"))
    assert [request.permission for request in app.access] == permissions


def test_a_fuse_mount_for_others_gets_a_warning(tmp_path):
    app = load(tmp_path, one("devices: [/dev/fuse], volumes: ['./cloud:/cloud:rshared']"))
    assert "below /cloud is not visible" in text_of(app.warnings)


@pytest.mark.parametrize(
    ("keys", "is_warned"),
    [
        ("image: thrnz/pia, cap_add: [NET_ADMIN]", True),
        ("build: ., privileged: true", True),
        ("image: thrnz/pia, cap_add: [NET_ADMIN], sysctls: [net.ipv4.conf.all.src_valid_mark=1]", False),
        ("image: thrnz/pia, cap_add: [NET_ADMIN], devices: [/dev/net/tun]", False),
        ("image: nebula, cap_add: [NET_ADMIN], sysctls: [net.ipv4.conf.all.src_valid_mark=0]", False),
        ("image: qmcgaw/gluetun:v3, cap_add: [NET_ADMIN]", False),
        ("image: tailscale/tailscale, cap_add: [NET_ADMIN]", False),
        ("image: nginx, cap_add: [SYS_ADMIN]", False),
    ],
)
def test_a_service_behind_an_unknown_vpn_gets_a_warning(tmp_path, keys, is_warned):
    (tmp_path / "Dockerfile").write_text("FROM scratch")
    app = load(tmp_path, f"services: {{out: {{{keys}}}, web: {{image: app, network_mode: 'service:out'}}}}")
    assert any("service web: out is not known as a VPN" in each.message for each in app.warnings) == is_warned


@pytest.mark.parametrize(
    ("keys", "deployed", "mark"),
    [
        ("image: thrnz/pia", (), "1"),
        ("image: nebula", ("out",), None),
        (f"image: nebula, sysctls: [{VPN_SYSCTL}=0]", (), "0"),
        ("image: tailscale/tailscale", (), None),
    ],
)
def test_the_tun_device_marks_only_a_new_service_as_a_vpn(tmp_path, keys, deployed, mark):
    out = f"{keys}, cap_add: [NET_ADMIN], devices: [/dev/net/tun]"
    app = load(tmp_path, f"services: {{out: {{{out}}}, web: {{image: app, network_mode: 'service:out'}}}}")
    app = app.with_history(History(unmarked_services=frozenset(deployed)))
    assert app.services[0].fields.get("guest", GuestOptions()).sysctls.get(VPN_SYSCTL) == mark
    assert ("not known as a VPN" in text_of(app.warnings)) == bool(deployed)
