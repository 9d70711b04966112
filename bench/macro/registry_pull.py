"""The pull of an app's six images from a registry on loopback, compared with podman.

The images have the files of Debian's PostgreSQL, Redis, nginx, Python and Flask, in gzip layers. As with the official images,
some share their lower layers, and others have a base from another date.
"""

from __future__ import annotations

import gzip
import io
import json
import os
import shutil
import tarfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

from bench.macro.density import PODMAN, SETTINGS, TIMEOUT_S
from bench.macro.namespaces import require_namespaces
from bench.macro.podman import private_podman
from bench.macro.state_network import data_folder, formation_network
from bench.results import OURS
from bench.sheet import CannotMeasureError, Sheet, require
from formation.pack.base.rootfs import prepare_base
from formation.pack.store.disk_usage import measure
from tests.cache import CACHE
from tests.e2e.app_images import PATH, stand_in_layers
from tests.e2e.conftest import Commands
from tests.unit.pack.container_images import Layout, LocalRegistry, make_tar, member, running_registry

IN_TURN = "podman, one image at a time"
IMAGES = {
    "cache": ("base", "redis", "scripts"),
    "db": ("base", "postgres", "scripts"),
    "proxy": ("other base", "libraries", "nginx", "scripts"),
    "worker": ("other base", "libraries", "python", "scripts"),
    "web": ("other base", "libraries", "python", "packages", "scripts"),
    "admin": ("third base", "libraries", "python", "packages", "nginx", "scripts"),
}
"""The layers of each image. One more is on top, which differs between its versions."""
# The first match decides which layer has a file of the web stack.
_LAYER_BY_WORD = {"dist-packages": "packages", "python": "python", "nginx": "nginx", "redis": "redis", "": "libraries"}
_FIRST_IMAGE = "empty:1"

Pull = Callable[[Sequence[str]], object]
Puller = Callable[[Path], AbstractContextManager[tuple[Pull, list[Path]]]]
"""Starts a system without images in a directory, and yields its pull command and the directories that it fills."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Scenario parameters."""

    rounds: int
    image_count: int


def record(plan: Plan, sheet: Sheet) -> None:
    """Run the scenario."""
    require_namespaces()
    require("mmdebstrap", "docker-registry", "skopeo")
    names = list(IMAGES)[: plan.image_count]
    pullers: dict[str, Puller] = {
        OURS: _formation,
        PODMAN: partial(_podman, at_once=len(names)),
        IN_TURN: partial(_podman, at_once=1),
    }
    with data_folder() as outer, running_registry(outer / "registry") as registry:
        sheet.notes.append(f"The registry has {push_images(registry, names) / 1e6:.0f} MB of layers")
        for system in sheet.turns(plan.rounds, tuple(pullers)):
            with sheet.attempt(system), data_folder() as folder, pullers[system](folder) as (pull, directories):
                # This makes podman create its store, and the node store the guests' kernel.
                pull([f"{registry.host}/{_FIRST_IMAGE}"])
                before_bytes = measure(directories).size_bytes
                for version, what in ((1, "first pull"), (2, "update of the top layers")):
                    os.sync()
                    started_s = time.monotonic()
                    pull([f"{registry.host}/{name}:{version}" for name in names])
                    sheet.add(what, time.monotonic() - started_s, "s", system=system)
                sheet.add("disk space", (measure(directories).size_bytes - before_bytes) / 1e6, "MB", system=system)


@contextmanager
def _formation(folder: Path) -> Iterator[tuple[Pull, list[Path]]]:
    prepare_base(CACHE, report=lambda _: None)
    for name in ("base", "packages", "runtime"):
        if (CACHE / name).exists():
            shutil.copytree(CACHE / name, folder / name, symlinks=True)
    with formation_network(voter_count=1, settings=(f'cache_dir = "{folder}"', *SETTINGS)) as voters:

        def pull(images: Sequence[str]) -> None:
            services = {f"s{number}": {"image": image} for number, image in enumerate(images)}
            (file := folder / "compose.yaml").write_text(json.dumps({"name": "app", "services": services}))
            # A new process, whose start counts.
            command = Commands(voters.local).start("compose", "-f", str(file), "pull")
            _, errors = command.communicate(timeout=TIMEOUT_S)
            if command.returncode:
                raise CannotMeasureError(errors[-400:])

        yield pull, [folder, voters.local.nodes[0].folder]


@contextmanager
def _podman(folder: Path, *, at_once: int) -> Iterator[tuple[Pull, list[Path]]]:
    with private_podman(folder / "podman") as podman, ThreadPoolExecutor(at_once) as pool:
        yield lambda images: list(pool.map(partial(podman, "pull", "--quiet", "--tls-verify=false"), images)), [folder]


def push_images(registry: LocalRegistry, names: Sequence[str]) -> int:
    """Push versions 1 and 2 of these images, and return the size of their distinct blobs."""
    layout, layers = Layout(registry.folder / "layout"), _layers()
    # Docker's level.
    compress = cache(partial(gzip.compress, compresslevel=6))
    for image in (_FIRST_IMAGE, *(f"{name}:{version}" for name in names for version in (1, 2))):
        tars = [*(layers[each] for each in IMAGES.get(image.partition(":")[0], ())), make_tar(member("srv/version", image))]
        tag = image.replace(":", "-")
        layout.add_image(*tars, tag=tag, run={"Env": [f"PATH={PATH}"], "Cmd": ["sleep", "infinity"]}, compress=compress)
        registry.push(f"oci:{layout.root}:{tag}", image, "--preserve-digests")
    return measure([layout.root]).size_bytes


def _layers() -> dict[str, bytes]:
    """Divide two root file systems into layers. The base has the paths that are in both."""
    (web_tar, scripts), (postgres_tar, _) = stand_in_layers("redis:7"), stand_in_layers("postgres:15")
    web, postgres = _members(web_tar), _members(postgres_tar)
    members = {"postgres": [each for name, each in postgres.items() if name not in web]}
    for name, each in web.items():
        layer = "base" if name in postgres else next(layer for word, layer in _LAYER_BY_WORD.items() if word in name)
        members.setdefault(layer, []).append(each)
    members |= {name: [member("release", name), *members["base"]] for name in ("other base", "third base")}
    return {name: make_tar(*each) for name, each in members.items()} | {"scripts": scripts}


def _members(tar: bytes) -> dict[str, tuple[tarfile.TarInfo, bytes]]:
    with tarfile.open(fileobj=io.BytesIO(tar)) as archive:
        return {info.name: (info, tar[info.offset_data : info.offset_data + info.size]) for info in archive if not info.isdev()}
