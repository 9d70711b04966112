"""What an image and its Compose file declare fits a VM."""

import pytest

from formation.apps.planning.release import UNKNOWN_IMAGE, Resolved, release_service
from formation.compose.app import load_app
from formation.core.errors import UsageError
from formation.pack.guest.options import option_values


def spec_of(tmp_path, keys, **image):
    (tmp_path / "compose.yaml").write_text(f"services: {{web: {{image: web, {keys}}}}}")
    (service,) = load_app((), directory=tmp_path, name="shop", environ={}).services
    return release_service(service, Resolved(image={"digest": UNKNOWN_IMAGE, **image})).spec


def test_an_image_with_many_ports_leaves_room_for_the_files(tmp_path):
    expose = [(port, "tcp") for port in range(2000, 2064)]
    assert 80 in [port.guest_port for port in spec_of(tmp_path, "ports: ['8080:80']", expose=expose).publish]
    assert len(spec_of(tmp_path, "network_mode: host, ports: ['8080:80']", expose=expose).publish) == 64


def test_system_directories_get_no_volume(tmp_path):
    volumes = spec_of(tmp_path, "init: false", volumes=["/run", "/sys/fs/cgroup", "/dev/shm", "/data"]).volumes
    assert [volume.path for volume in volumes] == ["/data"]


def test_ulimits_reach_the_guest(tmp_path):
    guest = spec_of(tmp_path, "ulimits: {memlock: -1, nofile: {soft: 10, hard: 20}}").guest
    assert option_values(guest, mounts=(), files=())["vm/limits"] == b"8 -1 -1\n7 10 20\n"


@pytest.mark.parametrize("limits", ["files: 1", "core: -2", "core: {soft: 2, hard: 1}", "core: {soft: -1, hard: 1}"])
def test_invalid_ulimits_are_rejected(tmp_path, limits):
    with pytest.raises(UsageError, match="ulimits: "):
        spec_of(tmp_path, f"ulimits: {{{limits}}}")
