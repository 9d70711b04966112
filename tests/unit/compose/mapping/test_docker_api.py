"""The Docker socket becomes a request for the read-only API, and labels become secrets."""

from __future__ import annotations

from pathlib import Path

import pytest

from formation.compose.history import History
from tests.unit.compose.mapping.apps import errors, load, one, text_of, web

SOCKET = "/var/run/docker.sock"
MOUNT = f'volumes: ["{SOCKET}:{SOCKET}"]'


@pytest.mark.parametrize(
    ("keys", "path"),
    [
        (MOUNT, SOCKET),
        ("use_api_socket: true", SOCKET),
        (f'volumes: ["${{SOCKET:-./s}}:{SOCKET}:ro"]', SOCKET),
        ('volumes: ["${XDG_RUNTIME_DIR}/podman/podman.sock:/engine"]', "/engine"),
    ],
)
def test_a_socket_requires_the_permission_and_the_app_vm(tmp_path: Path, keys: str, path: str) -> None:
    service = web(tmp_path, keys, "x-formation: {vm: own}")
    assert service.container.docker_sockets == (path,)
    assert [(each.permission, each.is_required) for each in service.access] == [("docker-api", True)]
    assert "it uses the Docker socket" in text_of(errors(tmp_path, one(f"{keys}, x-formation: {{vm: own}}")))


def test_an_image_that_runs_without_the_socket_needs_no_consent_and_keeps_its_vm(tmp_path: Path) -> None:
    app = load(tmp_path, f"services: {{web: {{image: louislam/uptime-kuma, {MOUNT}}}}}")
    assert [each.is_required for each in app.access] == [False]
    deployed = app.with_history(History(own_vms=frozenset({"web"})))
    assert (deployed.services[0].container, deployed.access) == (None, ())
    assert "runs without the status of containers" in text_of(deployed.warnings)


def test_labels_are_private_and_stay_away_from_older_nodes(tmp_path: Path) -> None:
    (tmp_path / "labels").write_text("key=hunter2\n")
    app = load(tmp_path, one("labels: [a=b], label_file: labels, expose: [81-82, 53/udp]"))
    assert app.services[0].private.labels == {"a": "b", "key": "hunter2"}
    assert app.services[0].private.exposed_ports == ((53, "udp"), (81, "tcp"), (82, "tcp"))
    assert "hunter2" not in repr(app)
    assert app.project_names.labelled == ("web",)
    older = app.with_history(History(nodes_without_app_vms=("attic",)))
    assert older.services[0].private == web(tmp_path, "expose: [81]").private


def test_an_updater_is_left_out_unless_its_socket_is_skipped(tmp_path: Path) -> None:
    updater = f"  tower: {{image: containrrr/watchtower, {MOUNT}%s}}"
    app = load(tmp_path, one("depends_on: [tower]", updater % ""))
    assert ([each.name for each in app.services], app.project_names.left_out, app.access) == (["web"], ("tower",), ())
    assert "updates: apply" in text_of(app.warnings)
    assert load(tmp_path, f"services:\n{updater % ''}").services == ()
    skipped = updater % f", x-formation: {{mounts: {{{SOCKET}: skip}}}}"
    assert len(load(tmp_path, f"services:\n{skipped}").services) == 1


@pytest.mark.parametrize(
    ("image", "is_limited"),
    [("portainer/agent", True), ("nginxproxy/nginx-proxy", True), ("jc21/nginx-proxy-manager", False), ("traefik", False)],
)
def test_an_image_that_needs_a_real_engine_gets_a_warning(tmp_path: Path, image: str, is_limited: bool) -> None:
    for keys in (MOUNT, 'environment: {DOCKER_HOST: "tcp://socket-proxy:2375"}'):
        app = load(tmp_path, f"services: {{web: {{image: {image}, {keys}}}}}")
        assert any(each.is_limitation for each in app.warnings) == is_limited
