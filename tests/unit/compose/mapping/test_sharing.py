"""Volumes that several services of a deployed app mount from its file server."""

from pathlib import Path

import pytest

from formation.compose.app import load_app
from formation.compose.history import History
from formation.core.model.workload.member import Condition
from tests.unit.compose.mapping import apps
from tests.unit.compose.mapping.apps import errors, one, text_of

SERVER = "shop-shared-files"
DEPLOYED = History(own_vms=frozenset({"web", "worker", "other"}), served=frozenset({"web", "worker"}))


def load(directory: Path, text: str):
    return apps.load(directory, text).with_history(DEPLOYED)


def two(first: str, second: str, *, web: str = "", worker: str = "image: app") -> str:
    return one(f'volumes: ["{first}"], {web}', f'  worker: {{volumes: ["{second}"], {worker}}}\nvolumes: {{v: {{}}}}\n')


@pytest.mark.parametrize(
    ("first", "second", "subpath"),
    [("v:/a", "v:/b", ""), ("v:/a", "v:/b:ro", ""), ("./d:/a", "./d/:/b", ""), ("./d:/a", "./d/in/it:/b", "in/it")],
)
def test_the_file_server_gets_the_volume_that_one_service_would_have(tmp_path: Path, first, second, subpath) -> None:
    (alone,) = load(tmp_path, one(f'volumes: ["{first}"]', "volumes: {v: {}}")).volumes
    app = load(tmp_path, two(first, second))
    server, *clients = app.services
    assert (app.volumes, server.fields["named_volumes"]) == ((alone,), (alone.name,))
    assert "network file system" in text_of(app.warnings)
    for client in clients:
        assert not client.fields["volumes"]
        assert client.fields["networks"] == ("shop", *server.fields["networks"])
        assert [(each.name, each.condition) for each in client.fields["depends_on"]] == [(SERVER, Condition.HEALTHY)]
    guest = clients[1].fields["guest"]
    (shared,), (mount,) = guest.shared, guest.bound or guest.shared
    assert (shared.volume, mount.path, mount.subpath, mount.is_read_only) == (alone.name, "/b", subpath, second.endswith(":ro"))


def test_the_file_server_copies_a_shared_directory(tmp_path: Path) -> None:
    (tmp_path / "src").mkdir()
    (tmp_path / "src/index.php").write_text("x")
    server, web, worker = load(
        tmp_path, two("./src:/a:ro", "./src:/b", worker="image: app, x-formation: {mounts: {/b: copy}}")
    ).services
    (copied,) = server.copied
    assert (copied.source, copied.volume) == (tmp_path / "src", *server.fields["named_volumes"])
    assert (web.copied, worker.copied, worker.fields["guest"].shared[0].is_copied) == ((), (), True)


@pytest.mark.parametrize(
    ("mount", "image", "why"),
    [
        ("./app.db:/app.db", "app", "not safe"),
        ("v:/run/gunicorn", "app", "Unix socket"),
        ("v:/prometheus", "prom/prometheus", "not safe"),
        ("v:/var/lib/mysql", "percona", "not safe"),
        ("v:/var/run/postgresql", "app", "Unix socket"),
        ("v:/var/lib/mysql", "mariadb", "not safe"),
        ("v:/data", "redis", "not safe"),
    ],
)
def test_what_a_network_file_system_cannot_provide_needs_consent(tmp_path: Path, mount: str, image: str, why: str) -> None:
    (tmp_path / "app.db").touch()
    app = load(tmp_path, two(mount, mount, worker=f"image: {image}"))
    assert why in text_of(app.warnings)
    assert why in app.services[-1].sharing_risks[app.volumes[0].name]


def test_a_directory_in_memory_cannot_be_shared(tmp_path: Path) -> None:
    assert "directory in memory" in text_of(errors(tmp_path, two("/tmp:/tmp", "/tmp:/tmp")))


def test_a_database_can_share_its_dumps(tmp_path: Path) -> None:
    assert len(load(tmp_path, two("v:/in", "v:/backups", worker="image: postgres")).services) == 3


def test_only_a_reader_starts_first_unasked(tmp_path: Path) -> None:
    services = load(tmp_path, two("v:/a", "v:/b:ro")).services
    assert [each.name for each in services if each.may_start_first] == ["worker"]
    assert load(tmp_path, two("v:/a", "v:/b", web="deploy: {update_config: {order: start-first}}")).services[1].may_start_first


def test_the_file_server_keeps_the_protection_that_its_clients_ask_for(tmp_path: Path) -> None:
    web, worker = "x-formation: {only_on: [a, b], copies: 2}", "image: app, x-formation: {only_on: [b, c], failover: 1m}"
    text = two("v:/a", "v:/b", web=web, worker=worker)
    fields = load(tmp_path, text + "x-formation: {copies: 1, cpus: 2}").services[0].fields
    assert (fields["only_on"], fields["copies"].count, fields["failover_s"]) == (("b",), 2, 60)
    assert (fields["vcpus"], fields["memory_mib"]) == (2, 256)
    fields = load(tmp_path, text + "x-formation: {file_server: {only_on: d, memory: 1GiB}}").services[0].fields
    assert (fields["only_on"], fields["memory_mib"]) == (("d",), 1024)
    assert "no node meets" in text_of(errors(tmp_path, text.replace("[b, c]", "[c]")))


def test_a_selection_of_services_does_not_move_a_volume(tmp_path: Path) -> None:
    whole = load(tmp_path, two("v:/a", "v:/b").replace("volumes: {v", "  other: {image: app}\nvolumes: {v"))
    by_name = {service.name: service for service in whole.services}
    selected = load_app(directory=tmp_path, name="shop", services=["web"], environ={}).with_history(DEPLOYED)
    assert selected.services == (by_name["shared-files"], by_name["web"])
    assert (
        "shared-files"
        in load_app(directory=tmp_path, name="shop", services=["other"], environ={}).with_history(DEPLOYED).inactive_services
    )
    assert len(load(tmp_path, two("v:/a", "v:/b", worker="image: app, profiles: [debug]")).services) == 1
