"""`up` warns about a service that nobody can reach, and not about workers and databases."""

from __future__ import annotations

from pathlib import Path

import pytest

from formation.apps.planning.reachability import unreachable_services
from formation.apps.planning.release import UNKNOWN_IMAGE, Resolved, release_service
from tests.unit.compose.mapping.apps import load

EXPOSED = {"web": [(80, "tcp")], "search": [(9200, "tcp"), (9300, "tcp")], "broker": [(5672, "tcp")], "plain": []}


@pytest.mark.parametrize(
    ("services", "expected"),
    [
        ("a: {image: web}", "a"),
        ("a: {image: web, depends_on: [b]}, b: {image: broker}", "a"),
        ("a: {image: plain, network_mode: host, x-formation: {vm: own}}, b: {image: web, ports: [80]}", "a"),
        ("a: {image: plain, network_mode: host, expose: [8123]}", ""),
        ("a: {image: web, network_mode: host}", ""),
        ("a: {image: web}, b: {image: web, ports: ['127.0.0.1:80:80']}", ""),
        ("a: {image: web, x-formation: {hostname: a.example.org}}", ""),
        ("a: {image: web, networks: [proxy]}", ""),
        ("a: {image: web, x-formation: {job: true}}", ""),
        ("a: {image: plain}, b: {image: search}", ""),
        ("a: {image: plain, environment: ['URL=amqp://b:5672']}, b: {image: broker}", ""),
    ],
)
def test_only_a_service_without_a_way_in_gets_a_warning(tmp_path: Path, services: str, expected: str) -> None:
    app = load(tmp_path, f"services: {{{services}}}\nnetworks: {{proxy: {{external: true}}}}")
    images = {name: {"digest": UNKNOWN_IMAGE, "name": name, "expose": ports} for name, ports in EXPOSED.items()}
    released = [release_service(service, Resolved(image=images[service.image])) for service in app.services]
    assert "".join(name for name, _ in unreachable_services(app, released)) == expected
