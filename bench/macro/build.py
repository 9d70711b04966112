"""Image build times: cold, unchanged, and after a one-byte change, compared with mmdebstrap and buildah.

Packages and the Debian base are prepared beforehand, so that the mirror is not measured. `web` is Debian with nginx, three
files and a command. mmdebstrap builds Debian with nginx from scratch. buildah, if installed, adds nginx and the files to an
existing Debian image. Both download at least 8 MB per build.
"""

from __future__ import annotations

import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import trio

from bench.sheet import Sheet, require
from formation.core.config import default_values
from formation.pack.base.apt import DebianSuite
from formation.pack.base.rootfs import prepare_base
from formation.pack.builder.image import ImageBuilder, ImageParts
from formation.pack.service import read_inputs
from formation.pack.store.blobs import BlobStore

ROOT = Path(__file__).parents[2]
CACHE = Path(default_values({}, is_root=True)["node.cache_dir"])
SUITE = "bookworm"
_PACKAGE = "nginx-light"
_IMAGE = "localhost/formation-bench"


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Scenario parameters."""

    rounds: int
    is_compared: bool
    """Whether to run mmdebstrap and buildah too."""


class _Node:
    """An empty build directory, as on a new node."""

    def __init__(self, folder: Path) -> None:
        self._store = BlobStore(folder / "images")
        self._store.prepare()
        self._builder = ImageBuilder(folder / "build", cache_dir=CACHE, store=self._store)
        self._initramfs = prepare_base(CACHE, report=lambda _: None).initramfs_path

    def build(self, context: Path) -> tuple[float, ImageParts]:
        """Build the layers; return the elapsed seconds and the result."""
        started_s = time.monotonic()
        plan, files = read_inputs(context, context / "Formfile", None)

        async def ignore_space(_: int) -> None:
            """Do nothing: the store is not shared."""

        make = partial(self._builder.make_by_steps, initramfs=self._initramfs, base_digests=(), make_room=ignore_space)
        parts = trio.run(trio.to_thread.run_sync, lambda: make(plan, files, None, progress=lambda _: None))
        return time.monotonic() - started_s, parts


def record(plan: Plan, sheet: Sheet) -> None:
    """Run the scenario."""
    require("mmdebstrap", "mkfs.erofs")
    with tempfile.TemporaryDirectory(dir="/var/tmp", prefix="bench-build-") as name:
        folder = Path(name)
        context = folder / "web"
        shutil.copytree(ROOT / "examples" / "web", context)
        if plan.is_compared:
            _Node(folder / "first").build(context)  # fills the package cache
        # `bootstrap` does not unpack buildah, which only works when installed.
        if has_buildah := plan.is_compared and shutil.which("buildah") is not None:
            _prepare_buildah(folder)
        for number in sheet.rounds(plan.rounds):
            _build_thrice(_Node(folder / f"node{number}"), context, sheet)
            if plan.is_compared:
                sheet.add("cold", _time(lambda: _mmdebstrap(folder / "alone")), "s", system="mmdebstrap")
                shutil.rmtree(folder / "alone")
            if has_buildah:
                sheet.add("cold", _time(lambda: _buildah(context)), "s", system="buildah")
    if has_buildah:
        _sh(f"buildah rmi -f {_IMAGE} {_IMAGE}-web")


def _build_thrice(node: _Node, context: Path, sheet: Sheet) -> None:
    took_s, parts = node.build(context)
    sheet.add("cold", took_s, "s")
    sheet.add("unchanged rebuild", node.build(context)[0], "s")
    page = next((context / "site").glob("*.html"))
    page.write_text(page.read_text() + "!")
    sheet.add("rebuild after a one-byte change", node.build(context)[0], "s")
    sheet.add("size of all layers", sum(layer.size_bytes for layer in parts.layers) / 1e6, "MB")


def _time(work: Callable[[], None]) -> float:
    started_s = time.monotonic()
    work()
    return time.monotonic() - started_s


def _mmdebstrap(target: Path) -> None:
    suite = DebianSuite(CACHE, SUITE)
    command = ("mmdebstrap", "--variant=minbase", f"--include={_PACKAGE}", "--format=directory", SUITE, str(target), "-")
    subprocess.run(command, input=suite.sources.encode(), capture_output=True, check=True)


def _prepare_buildah(folder: Path) -> None:
    """Create a Debian base image for buildah."""
    suite = DebianSuite(CACHE, SUITE)
    tar = folder / "debian.tar"
    command = ("mmdebstrap", "--variant=minbase", "--format=tar", SUITE, str(tar), "-")
    subprocess.run(command, input=suite.sources.encode(), capture_output=True, check=True)
    _sh(f'c=$(buildah from scratch) && buildah add -q "$c" {tar} / && buildah commit -q "$c" {_IMAGE} && buildah rm "$c"')


def _buildah(context: Path) -> None:
    """Build as a Dockerfile would: install a package, copy the files, run a command."""
    run = 'buildah run --isolation chroot "$c" --'
    _sh(
        f"c=$(buildah from --pull-never {_IMAGE}) && {run} apt-get update -q &&"
        f" {run} apt-get install -y -q --no-install-recommends {_PACKAGE} &&"
        f' buildah copy -q "$c" {context}/nginx.conf /etc/nginx/nginx.conf && buildah copy -q "$c" {context}/site /srv/site &&'
        f' {run} nginx -t && buildah commit -q "$c" {_IMAGE}-web && buildah rm "$c"'
    )


def _sh(script: str) -> None:
    subprocess.run(("sh", "-c", script), capture_output=True, check=True)
