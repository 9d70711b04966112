"""Addresses of the host and the LAN in a service's settings become requests."""

from pathlib import Path

import pytest

from tests.unit.compose.mapping.apps import load


@pytest.mark.parametrize(
    ("keys", "permissions"),
    [
        ("environment: {DB: 'postgres://ann:hunter2@192.168.1.5:5432/db'}", ["192.168.1.5:5432"]),
        ("environment: {A: 'redis://192.168.1.5/1', B: '192.168.1.5:80'}", ["192.168.1.5"]),
        ("environment: {A: 'redis.lan:6379', B: '172.17.0.1:25'}", ["lan:6379", "host:6379", "host:25"]),
        ("command: --nut.server=host.docker.internal --trusted-ip 192.168.1.2", ["host"]),
        ("extra_hosts: ['nas.lan:192.168.1.5', 'me:host-gateway'], environment: {A: nas.lan}", ["192.168.1.5", "host"]),
        ("environment: {A: 192.168.1.1/24, B: 10.13.13.0, C: 1.1.1.1, D: 10.1.2.3.4, E: 169.254.1.1, F: 10.1.1.300}", []),
        ("environment: {TRUSTED_PROXY: 192.168.1.2, PASSWORD: 10.1.2.3, A: ann@home.lan, B: a.lan.example.org}", []),
        ("environment: {A: 192.168.1.5}, network_mode: none", []),
    ],
)
def test_only_destinations_are_requested(tmp_path: Path, keys: str, permissions: list[str]) -> None:
    app = load(tmp_path, f"services: {{web: {{image: shop, {keys}}}}}")
    assert [each.permission for each in app.access] == permissions
    assert not any(each.is_required for each in app.access)
    assert "hunter2" not in repr(app.access)


@pytest.mark.parametrize(("server", "count"), [("1.1.1.1", 1), ("127.0.0.1", 1), ("192.168.1.5", 2), ("100.100.100.100", 2)])
def test_the_hosts_resolver_follows_a_name_server_that_may_be_blocked(tmp_path: Path, server: str, count: int) -> None:
    [service] = load(tmp_path, f"services: {{web: {{image: shop, dns: {server}, x-formation: {{vm: shared}}}}}}").services
    assert service.container.name_servers == (server, "10.0.2.3")[:count]
