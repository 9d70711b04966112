"""An environment in which podman and buildah keep their images in a test's directory, and take a local registry for Docker Hub.

with running_registry(tmp_path / "registry") as hub:
    env = builder_environment(tmp_path / "builder", hub.host)
"""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.unit.pack.container_images import Layout, make_tar, member, plain

NEEDS_BUILDERS = pytest.mark.skipif(
    any(shutil.which(program) is None for program in ("buildah", "podman")),
    reason="no buildah or podman: ./bootstrap setup",
)


def builder_environment(directory: Path, hub_host: str, *, builder: str = "buildah") -> dict[str, str]:
    """Return the variables to add to the environment of `formation`."""
    directory.mkdir(parents=True, exist_ok=True)
    # By default, the builders of Debian 13 raise root's limits, which a machine that is itself a container may forbid.
    limits = '[containers]\ndefault_ulimits = ["nofile=1024", "nproc=1024"]\n'
    files = {
        "CONTAINERS_CONF": f'{limits}[engine]\nevents_logger = "none"\nlock_type = "file"\ntmp_dir = "{directory}/tmp"\n',
        # vfs needs no mounts, and works on any file system.
        "CONTAINERS_STORAGE_CONF": f'[storage]\ndriver = "vfs"\ngraphroot = "{directory}/store"\nrunroot = "{directory}/run"\n',
        # A location replaces the registry. After a mirror, the builder would try Docker Hub itself.
        "CONTAINERS_REGISTRIES_CONF": f'[[registry]]\nprefix = "docker.io"\nlocation = "{hub_host}"\ninsecure = true\n',
    }
    for name, text in files.items():
        (directory / name.lower()).write_text(text)
    # A container runtime needs cgroups, which a machine that is itself a container may not delegate.
    settings = {"BUILDAH_ISOLATION": "chroot", "FORMATION_BUILDER": builder, "TMPDIR": str(directory)}
    return settings | {name: str(directory / name.lower()) for name in files}


def add_shell_image(layout: Layout, *, tag: str) -> None:
    """Add an image with the host's shell and a few programs, in which RUN works."""
    programs = [f"/bin/{name}" for name in ("sh", "cat", "mkdir", "sleep")]
    libraries = re.findall(r"(/\S+) \(0x", subprocess.check_output(["ldd", *programs], text=True))
    files = (member(path[1:], Path(path).read_bytes(), mode=0o755) for path in sorted({*programs, *libraries}))
    # The builders reject a base whose history lacks an entry for a layer.
    layout.add_image(
        make_tar(*files), tag=tag, compress=plain, run={"Env": ["PATH=/bin"]}, history=[{"created": "2020-01-01T00:00:00Z"}]
    )
