"""What imports from a registry do at once, and what they do only once."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import tarfile
import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from formation.core.errors import HostError, NotFoundError
from formation.pack.fs.erofs_reader import read_erofs
from formation.pack.oci.convert import oci_base, registry_digests
from formation.pack.oci.converted import OciBase
from formation.pack.oci.layers import VERSION, make_layers
from formation.pack.oci.merge import DEPTH_MAX
from formation.pack.oci.registry_worker import RegistryWorker, SharedProcess
from formation.pack.reference import parse_base
from formation.pack.store import reservations
from formation.pack.store.blobs import DISK_RESERVE_BYTES
from tests.unit.pack.container_images import Layout, folder, hard_link, link, make_tar, member
from tests.unit.pack.images import make_node, network, running
from tests.unit.pack.oci.test_convert import FILES, LOWER, UPPER, files_of, make
from tests.unit.pack.oci.test_registry import misbehaving

pytestmark = pytest.mark.slow
PATIENCE_S = 100


class Hub:
    """A registry that records the requests for layers, and may hold them back."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.layout, self.host = directory, Layout(directory / "hub"), ""
        self.tags: dict[str, str] = {}
        self.before: dict[str, Callable[[], object]] = {}
        self.served: list[str] = []
        self.is_down = False
        self._shared = SharedProcess()

    def add(self, tag: str, *tars: bytes) -> list[str]:
        self.tags[tag] = self.layout.add_image(*tars, tag=tag, compress=bytes)
        layers = [layer["digest"] for layer in json.loads(self.layout.path(self.tags[tag]).read_bytes())["layers"]]
        self.before |= dict.fromkeys(layers, lambda: None)
        return layers

    def respond(self, request) -> None:
        if self.is_down:
            request.respond(503)
            return
        name = request.path.rpartition("/")[2]
        if name in self.before:
            self.served.append(name)
            self.before[name]()
        path = self.layout.path(self.tags.get(name, name))
        request.respond(*((200, path.read_bytes()) if path.exists() else (404,)))

    async def pull(self, tag: str, report: Callable[[str], None] = lambda _: None) -> OciBase:
        reference, places = (
            parse_base(f"oci:{self.host}/a/b:{tag}"),
            {"context_dir": self.directory, "cache_dir": self.directory},
        )
        registry = RegistryWorker(reference, shared=self._shared)
        with trio.fail_after(PATIENCE_S):
            return await oci_base(reference, **places, report=report, registry=registry, make_layers=make_layers)


@pytest.fixture
def hub(tmp_path: Path) -> Iterator[Hub]:
    hub = Hub(tmp_path)
    with misbehaving(hub.respond) as hub.host:
        yield hub


async def test_images_download_and_convert_at_once_and_share_their_base(hub: Hub, tmp_path: Path) -> None:
    """The four upper layers are served only when all have been requested and the base has been converted."""
    layers = [hub.add(tag, LOWER, make_tar(member(tag)), make_tar(member(tag * 2))) for tag in "ab"]
    all_requested, has_base, lines = threading.Barrier(4, timeout=PATIENCE_S), threading.Event(), list[str]()
    for digest in (*layers[0][1:], *layers[1][1:]):
        hub.before[digest] = lambda: (all_requested.wait(), has_base.wait(PATIENCE_S))

    def report(line: str) -> None:
        lines.append(line)
        if line == "compressing, part 2 of 3":
            has_base.set()

    async with trio.open_nursery() as nursery:
        for tag in "ab":
            nursery.start_soon(hub.pull, tag, report)
    assert sorted(hub.served) == sorted({*layers[0], *layers[1]})
    assert lines.count("compressing, part 1 of 3") == 1

    # An update needs no download of a converted layer, unless it has a hard link into that.
    shutil.rmtree(next(tmp_path.rglob("oci/blobs")))
    hub.served.clear()
    (_, new), (lower, linking) = hub.add("new", LOWER, make_tar(member("lib/new"))), hub.add("linking", LOWER, UPPER)
    assert "usr/new" in files_of(await hub.pull("new"), tmp_path)
    assert files_of(await hub.pull("linking"), tmp_path) == FILES
    assert hub.served == [new, linking, lower]


async def test_a_failed_download_ends_its_image_at_once_and_no_other(hub: Hub, tmp_path: Path) -> None:
    (lower, missing), _ = hub.add("bad", LOWER, make_tar(member("missing"))), hub.add("good", LOWER, UPPER)
    hub.layout.path(missing).unlink()
    has_failed = threading.Event()
    hub.before[lower] = lambda: has_failed.wait(PATIENCE_S)

    async def pull_good() -> None:
        assert files_of(await hub.pull("good"), tmp_path) == FILES

    def start_good(line: str) -> None:
        if line == "compressing, part 1 of 2":
            nursery.start_soon(pull_good)
            is_converting.set()

    is_converting = threading.Event()
    hub.before[missing] = lambda: is_converting.wait(PATIENCE_S)
    async with trio.open_nursery() as nursery:
        with pytest.raises(NotFoundError):
            await hub.pull("bad", start_good)
        has_failed.set()


async def test_the_space_is_checked_before_any_download(hub: Hub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    hub.add("1", LOWER, UPPER)
    usage = shutil.disk_usage(tmp_path)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=64 * 2**20 + len(LOWER + UPPER)))
    with pytest.raises(HostError, match=r"not enough disk space for .*a/b:1: it needs at least"):
        await hub.pull("1")
    assert not hub.served


async def test_concurrent_imports_must_fit_together(hub: Hub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """There is room for the shared layer and one more. A cancelled import frees its part."""
    _, (_, second) = (hub.add(tag, LOWER, make_tar(member(tag))) for tag in "ab")
    node, usage = make_node(network(), tmp_path, 1), shutil.disk_usage(tmp_path)
    free_bytes = DISK_RESERVE_BYTES + 2 * len(LOWER) + len(make_tar(member("a"))) * 3
    monkeypatch.setattr(reservations, "shutil", SimpleNamespace(disk_usage=lambda _: usage._replace(free=free_bytes)))
    is_requested, may_serve = threading.Event(), threading.Event()
    hub.before = dict.fromkeys(hub.before, lambda: (is_requested.set(), may_serve.wait(PATIENCE_S)))

    async def take(tag: str) -> None:
        await node.pack.import_image(parse_base(f"oci:{hub.host}/a/b:{tag}"), context_dir=tmp_path, progress=lambda _: None)

    async with running([node]):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(take, "a")
            assert await trio.to_thread.run_sync(is_requested.wait, PATIENCE_S)
            with pytest.raises(HostError, match=r"space for .*a/b:b: .* other pulls need 20"):
                await take("b")
            assert second not in hub.served
            nursery.cancel_scope.cancel()
        may_serve.set()
        assert not list(tmp_path.rglob("oci/work/*"))
        await take("b")


PULL = """
import sys, trio
from pathlib import Path
from formation.pack.oci.convert import oci_base
from formation.pack.reference import parse_base
trio.run(lambda: oci_base(parse_base(sys.argv[1]), context_dir=Path(), cache_dir=Path(sys.argv[2]), report=print))
"""


async def test_a_killed_import_resumes_after_its_last_whole_layer(hub: Hub, tmp_path: Path) -> None:
    (lower, upper), is_killed = hub.add("1", LOWER, UPPER), threading.Event()
    hub.before[upper] = lambda: is_killed.wait(PATIENCE_S)

    def kill_halfway() -> None:
        command = [sys.executable, "-uc", PULL, f"oci:{hub.host}/a/b:1", tmp_path]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            assert "compressing, part 2 of 2\n" in process.stdout
            process.kill()
        is_killed.set()

    await trio.to_thread.run_sync(kill_halfway)
    assert list(tmp_path.rglob("oci/work/*"))
    assert not list(tmp_path.rglob("oci/images/*"))
    lines: list[str] = []
    assert files_of(await hub.pull("1", lines.append), tmp_path) == FILES
    assert (hub.served.count(lower), lines.count("compressing, part 1 of 2")) == (1, 0)
    assert not list(tmp_path.rglob("oci/work/*"))


def rewrite_as_version_5(directory: Path) -> None:
    """Leave what the cache of 0.3.0 has once its downloads have expired."""
    for name in ("blobs", "layers"):
        shutil.rmtree(directory / name)
    for path in (*directory.glob("images/*/runtime.*"), *directory.glob("images/*/0*.json")):
        path.unlink(missing_ok=True)
    for path in list((directory / "images").iterdir()):
        older = path.rename(path.with_name(path.name.replace(f"-{VERSION}", "-5")))
        if older.is_symlink():
            target = older.readlink().name.replace(f"-{VERSION}", "-5")
            older.unlink()
            older.symlink_to(target)


async def test_an_image_that_0_3_0_cached_is_used_until_its_tag_moves(hub: Hub, tmp_path: Path) -> None:
    hub.add("1", LOWER)
    node, reference = make_node(network(), tmp_path, 1), parse_base(f"oci:{hub.host}/a/b:1")
    take = partial(node.pack.import_image, reference, context_dir=tmp_path, progress=lambda _: None)
    hub.directory = node.pack._cache_dir
    rewrite_as_version_5((await hub.pull("1")).layers[0].parents[2])
    hub.served.clear()
    async with running([node]):
        hub.is_down = True
        old = await take()
        runtime_layer = node.pack._store.path_of(old.manifest.layers[-1].digest)
        assert "proc" in {entry.path for entry in read_erofs(runtime_layer)}
        hub.is_down = False
        assert ((await take()).digest, hub.served) == (old.digest, [])
        assert hub.tags["1"] in await registry_digests(reference, cache_dir=hub.directory)

    hub.add("1", LOWER, UPPER)
    new = await hub.pull("1")
    assert (new.digest, new.needs_build) == (hub.tags["1"], False)
    hub.is_down = True
    assert await hub.pull("1") == new


async def test_a_version_on_cached_layers_has_the_bytes_of_a_first_conversion(tmp_path: Path) -> None:
    attributes = {"SCHILY.xattr.user.a": "b"}
    lower = make_tar(
        folder("a\udcff", mode=0o750, uid=7, mtime=5, pax_headers=attributes),
        member("a\udcff/f", "1", uid=8, mtime=6, pax_headers=attributes),
        hard_link("b/g", "a\udcff/f"),
        link("l", "a\udcff"),
        member("/".join("d" * DEPTH_MAX), "deep"),
        member("null", type=tarfile.CHRTYPE),
        form=tarfile.PAX_FORMAT,
    )
    upper = make_tar(hard_link("l/h", "b/g"), hard_link("i", "l/f"), hard_link("j", "null"), member(".wh.d"))
    layers = []
    for name, tags in (("warm", ("old", "new")), ("cold", ("new",))):
        (place := tmp_path / name).mkdir()
        layout = Layout(place / "image")
        layout.add_image(lower, tag="old", compress=bytes)
        layout.add_image(lower, upper, tag="new", compress=bytes)
        *_, made = [await make(place, f"oci:./image:{tag}") for tag in tags]
        layers.append([path.read_bytes() for path in (*made.layers, *made.runtime_layers)])
    assert layers[0] == layers[1]


async def test_a_corrupt_tree_is_made_again(tmp_path: Path) -> None:
    layout = Layout(tmp_path / "image")
    layout.add_image(LOWER, tag="old", compress=bytes)
    layout.add_image(LOWER, UPPER, tag="new", compress=bytes)
    await make(tmp_path, "oci:./image:old")
    (tree,) = tmp_path.rglob("*.tree")
    assert b"lib" in tree.read_bytes()
    tree.write_bytes(tree.read_bytes().replace(b"lib", b"lob"))
    assert files_of(await make(tmp_path, "oci:./image:new"), tmp_path) == FILES


async def test_the_runtime_layer_has_only_what_the_image_lacks(tmp_path: Path) -> None:
    tar = make_tar(folder("etc", mode=0o750), folder("dev"), folder("var/run"), link("run", "var/run"), link("app", "/opt"))
    Layout(tmp_path / "image").add_image(tar, run={"Env": ["A=1"], "WorkingDir": "/app"})
    (layer,) = (await make(tmp_path, "oci:./image")).runtime_layers
    assert {entry.path: entry.mode & 0o7777 for entry in read_erofs(layer)} == {
        **dict.fromkeys(("", "proc", "sys", "opt", "etc/profile.d"), 0o755),
        "tmp": 0o1777,
        "etc": 0o750,
        "etc/profile.d/formation.sh": 0o644,
    }
