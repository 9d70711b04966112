"""Volumes that are bound to directories, and services with many host folders."""

from pathlib import Path

import pytest

from formation.compose.history import History
from formation.core.model.workload.container import APP_VM_SHARE_COUNT_MAX
from tests.unit.compose.mapping.apps import errors, load, one, text_of


@pytest.fixture
def project(tmp_path: Path) -> Path:
    (tmp_path / "project").mkdir()
    return tmp_path / "project"


def filled(directory: Path) -> Path:
    directory.mkdir()
    (directory / "photo").touch()
    return directory


def bound(directory: Path | str, flags: str = "bind") -> str:
    return one(
        "volumes: ['photos:/p']", f"volumes: {{photos: {{driver_opts: {{type: none, o: '{flags}', device: {directory}}}}}}}"
    )


def test_bound_volume_with_files_is_a_host_folder_and_stays_one(project: Path) -> None:
    photos = filled(project.parent / "photos")
    app = load(project, bound(photos, "ro,bind"))
    (web,) = app.services
    assert ([(each.source, each.path, each.is_read_only) for each in web.folders], app.volumes) == ([(photos, "/p", True)], ())
    # Its disk is not mounted.
    (photos / "photo").unlink()
    assert [each.source for each in app.with_history(History(bind_mounts=web.bind_mounts)).services[0].folders] == [photos]


def test_bound_volume_in_the_project_is_data(project: Path) -> None:
    filled(project / "photos")
    (mount,) = load(project, bound("./photos")).services[0].bind_mounts
    assert (mount.source, mount.kind, mount.is_sent) == ("./photos", "data", True)


def test_volume_that_started_empty_keeps_its_data(project: Path) -> None:
    app = load(project, bound(project.parent / "photos"))
    filled(project.parent / "photos")
    again = app.with_history(History(volumes=frozenset({"shop-photos"})))
    assert [each.name for each in (*app.volumes, *again.volumes)] == ["shop-photos"] * 2
    assert "is not bound" in text_of(again.warnings)


def test_container_has_more_host_folders_than_a_vm(project: Path) -> None:
    mounts = [f"{filled(project.parent / str(number))}:/{number}" for number in range(APP_VM_SHARE_COUNT_MAX + 1)]
    assert len(load(project, one(f"volumes: {mounts[1:]}")).services[0].folders) == APP_VM_SHARE_COUNT_MAX
    assert "parent directory" in text_of(errors(project, one(f"volumes: {mounts}")))
    assert "at most 8" in text_of(errors(project, one(f"volumes: {mounts[:9]}, x-formation: {{vm: own}}")))
