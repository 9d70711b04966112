"""The copy of an app's data, from the real guest program to a fake of Docker's engine."""

import io
import os
import shutil
import socket
from contextlib import ExitStack, contextmanager, nullcontext
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from formation.apps.engine.progress import Reporter
from formation.apps.from_docker.engine import Docker
from formation.apps.to_docker import handover
from formation.apps.to_docker.copying import Copier
from formation.apps.to_docker.destinations import BoundPath, NamedVolume, Part
from formation.client.trees.channel import open_channel
from formation.client.trees.progress import Meter
from formation.core.errors import HostError
from formation.core.units import MIB
from tests.unit.client.trees.volume import Volume, write

pytestmark = pytest.mark.slow
PARTS = (Part(volume="data"),)


class Engine:
    """Counts the bytes that it has received, and those of them that a power cut would lose."""

    def __init__(self, directory):
        self.volume_directory = lambda: directory
        self.written_bytes = self.unflushed_bytes = 0

    def run(self, *_, **__):
        return b""

    def mounted(self, *_):
        return nullcontext()

    def stream(self, *_):
        return nullcontext(io.BytesIO(b"an archive"))

    def feed(self, *_):
        return nullcontext(self.write)

    def write(self, data):
        self.written_bytes += len(data)
        self.unflushed_bytes += len(data)

    def flush(self):
        self.unflushed_bytes = 0


@pytest.fixture
def engine(monkeypatch, tmp_path):
    engine = Engine(tmp_path)
    monkeypatch.setattr(os, "sync", engine.flush)
    return engine


@pytest.fixture
def copier(engine, tmp_path):
    volume = Volume(write(tmp_path / "volume", {"file": "content"}))

    @contextmanager
    def reading(*_):
        with open_channel(volume.connect, Meter(None, ""), may_write=False) as channel:
            yield channel, False

    with ExitStack() as undo:
        yield Copier(engine, MagicMock(reading=reading), Reporter(None), "helper", undo, lambda _: None)


def copy(copier, kind, directory, size_bytes=0):
    if kind == "path":
        copier.stage_path(BoundPath(label="./data", path=directory / "data", parts=PARTS))
    elif kind == "volume":
        copier.fill_volume(NamedVolume(label="shop_data", parts=PARTS), "shop_data", {})
    else:
        copier.keep_volume("shop_data", (), size_bytes)


@pytest.mark.parametrize("kind", ["path", "volume", "earlier volume"])
def test_a_copy_is_on_the_disk_before_anything_relies_on_it(engine, copier, tmp_path, kind):
    copy(copier, kind, tmp_path)
    assert (engine.written_bytes > 0, engine.unflushed_bytes) == (True, 0)


def test_all_that_docker_got_is_on_the_disk_before_the_app_is_taken_down(engine, monkeypatch):
    move = MagicMock(on_progress=None)
    move._copy_data.side_effect = lambda *_: engine.write(b"a container")
    monkeypatch.setattr(handover, "stop_services", lambda *_: None)
    handover.Handover._copy(move)
    assert (engine.written_bytes > 0, engine.unflushed_bytes) == (True, 0)


@pytest.mark.parametrize("kind", ["path", "volume", "earlier volume"])
def test_a_sparse_file_does_not_fill_the_disk(engine, copier, tmp_path, monkeypatch, kind):
    os.truncate(tmp_path / "volume/file", 64 * MIB)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=100 * MIB, free=32 * MIB))
    with pytest.raises(HostError, match=r"needs 64MiB, and the file system at /.* has 30MiB free"):
        copy(copier, kind, tmp_path, 64 * MIB)
    assert engine.written_bytes == 0


@pytest.mark.parametrize("is_local", [True, False])
def test_only_an_engine_on_this_machine_has_its_volumes_here(tmp_path, is_local):
    (volumes := tmp_path / "my docker/volumes").mkdir(parents=True)
    host = socket.gethostname() if is_local else "another-machine"
    docker = SimpleNamespace(run=lambda *_: f"{host} {volumes.parent}\n".encode())
    assert Docker.volume_directory(docker) == (volumes if is_local else None)
