"""Conversion of container images from every source into guest layers."""

from __future__ import annotations

import gzip
import json
import os
import random
import re
import shutil
import stat
import subprocess
import tarfile
from pathlib import Path

import pytest
import trio

from formation.core.errors import FormationError, UnavailableError, UsageError
from formation.core.health import HealthCheck
from formation.core.linux.architecture import NATIVE
from formation.pack.fs.erofs import extract_erofs
from formation.pack.fs.erofs_reader import read_erofs
from formation.pack.oci import convert as oci_base_module
from formation.pack.oci.convert import find_converted, oci_base
from formation.pack.oci.converted import OciBase
from formation.pack.oci.layers import BASE_LAYER_COUNT_MAX, make_layers
from formation.pack.oci.registry_worker import RegistryWorker
from formation.pack.oci.runtime_config import RunDefaults
from formation.pack.reference import parse_base
from formation.pack.service_options import ServiceOptions
from tests.property.pack.test_oci_properties import stacked
from tests.unit.pack.container_images import (
    MEDIA_INDEX,
    MEDIA_MANIFEST,
    NEEDS_REGISTRY,
    Layout,
    folder,
    hard_link,
    link,
    make_tar,
    member,
    running_registry,
)
from tests.unit.pack.images import OTHER
from tests.unit.pack.oci.test_merge import look
from tests.unit.pack.oci.test_registry import misbehaving

pytestmark = pytest.mark.skipif(shutil.which("mkfs.erofs") is None, reason="no erofs-utils: ./bootstrap setup")

LOWER = make_tar(
    folder("usr"), member("usr/a", "a"), member("usr/b", "b"), link("lib", "usr"), member("etc/x", "x", mode=0o600)
)
UPPER = make_tar(member("lib/.wh.a"), member("lib/c", "c" * 5000), hard_link("d", "usr/b"))
FILES = {"usr": "/", "usr/b": "b", "lib": "->usr", "etc": "/", "etc/x": "x", "usr/c": "c" * 5000, "d": "b"}


async def make(tmp_path: Path, text: str, *, said: list[str] | None = None) -> OciBase:
    """Convert a base reference, with `tmp_path` as the build context. `test_layer_worker.py` uses a worker process."""
    lines = [] if said is None else said
    with trio.fail_after(100):
        return await oci_base(
            parse_base(text), context_dir=tmp_path, cache_dir=tmp_path / "cache", report=lines.append, make_layers=make_layers
        )


async def is_cached(tmp_path: Path, text: str) -> bool:
    async with RegistryWorker(parse_base(text)) as registry:
        return bool(await find_converted(parse_base(text), [NATIVE], cache_dir=tmp_path / "cache", registry=registry))


def files_of(base: OciBase, tmp_path: Path) -> dict[str, str]:
    """Return the merged files that a guest sees."""
    trees = []
    for number, layer in enumerate(base.layers):
        extract_erofs(layer, tmp_path / f"tree{number}")
        trees.append(look(tmp_path / f"tree{number}"))
        shutil.rmtree(tmp_path / f"tree{number}")
    return stacked(trees)


async def test_a_layout_is_converted_reproducibly_and_cached(tmp_path: Path) -> None:
    digest = Layout(tmp_path / "image").add_image(LOWER, UPPER)
    base = await make(tmp_path, "oci:./image")
    assert base.digest == digest
    assert len(base.layers) == 2
    assert files_of(base, tmp_path) == FILES
    (tmp_path / "other").mkdir()
    shutil.copytree(tmp_path / "image", tmp_path / "other" / "image")
    other = await make(tmp_path / "other", "oci:./image")
    assert [path.read_bytes() for path in other.layers] == [path.read_bytes() for path in base.layers]
    said: list[str] = []
    assert await make(tmp_path, "oci:./image", said=said) == base
    assert said == [f"oci:./image is {digest[:19]} (cached)"]
    # No temporary files remain.
    assert {path.name for path in (tmp_path / "cache/oci").iterdir()} >= {"images", "lock"}
    assert not list((tmp_path / "cache/oci/work").iterdir())


async def test_times_are_kept(tmp_path: Path) -> None:
    """Without them, Python compiles its modules at every start, and nginx gives a changed page the same ETag."""
    times = {"app": 1_600_000_000, "app/plain": 1_700_000_000, "app/pax": 1_700_000_001.75, "app/negative": -5}
    members = ((folder if name == "app" else member)(name, mtime=time_s) for name, time_s in times.items())
    Layout(tmp_path / "image").add_image(make_tar(*members))
    (layer,) = (await make(tmp_path, "oci:./image")).layers
    extract_erofs(layer, tmp_path / "tree")
    assert {name: (tmp_path / "tree" / name).stat().st_mtime for name in times} == {
        name: max(0, int(time_s)) for name, time_s in times.items()
    }


async def test_a_rebuilt_image_compresses_only_its_changed_layers(tmp_path: Path) -> None:
    layout, said = Layout(tmp_path / "image"), list[str]()
    layout.add_image(LOWER, make_tar(member("old")), UPPER, tag="old")
    layout.add_image(LOWER, make_tar(member("new")), UPPER, tag="new")
    await make(tmp_path, "oci:./image:old")
    assert files_of(await make(tmp_path, "oci:./image:new", said=said), tmp_path) == {**FILES, "new": ""}
    assert [line for line in said if "compressing" in line] == ["compressing, part 2 of 3", "compressing, part 3 of 3"]


async def test_excess_layers_are_merged_at_the_top(tmp_path: Path) -> None:
    """The lowest layers stay separate, because other images share them."""
    more = [make_tar(member(f"{number}", "x"), member(f".wh.{number - 1}")) for number in range(6)]
    layout = Layout(tmp_path / "image")
    layout.add_image(LOWER, UPPER, *more, tag="long")
    layout.add_image(LOWER, tag="short")
    long, short = await make(tmp_path, "oci:./image:long"), await make(tmp_path, "oci:./image:short")
    assert len(long.layers) == BASE_LAYER_COUNT_MAX
    assert files_of(long, tmp_path) == {**FILES, "5": "x"}
    assert long.layers[0].read_bytes() == short.layers[0].read_bytes()


async def test_the_run_configuration_is_converted(tmp_path: Path) -> None:
    """Command, variables, working directory, user, ports and health check have Docker's meaning."""
    run = {
        "Entrypoint": ["/bin/server"],
        "Cmd": ["--port", "80"],
        "Env": ["PATH=/bin", "EMPTY=", "not one"],
        "WorkingDir": "/srv//web/",
        "User": "www-data",
        "ExposedPorts": {"80/tcp": {}, "53/udp": {}, "8000-8001": {}, "5/sctp": {}},
        "StopSignal": "SIGQUIT",
        "Healthcheck": {"Test": ["CMD-SHELL", "curl localhost"], "Interval": 1_500_000_000},
    }
    layout = Layout(tmp_path / "image")
    layout.add_image(LOWER, run=run)
    assert (await make(tmp_path, "oci:./image")).run == RunDefaults(
        entrypoint=("/bin/server", "--port", "80"),
        options=ServiceOptions(cmd_count=2, stop_signal=3, is_pid_1=True),
        env=(("PATH", "/bin"), ("EMPTY", "")),
        workdir="/srv/web",
        user="www-data",
        expose=((53, "udp"), (80, "tcp"), (8000, "tcp"), (8001, "tcp")),
        health=HealthCheck(command=("sh", "-c", "curl localhost"), interval_s=2, timeout_s=30, start_period_s=0),
    )
    layout.add_image(LOWER, run={"Entrypoint": None, "Env": None, "ExposedPorts": None, "User": "0:0"}, tag="bare")
    assert (await make(tmp_path, "oci:./image:bare")).run == RunDefaults(options=ServiceOptions(is_pid_1=True))


@pytest.mark.slow
@NEEDS_REGISTRY
async def test_the_hosts_image_is_pulled_from_a_registry(tmp_path: Path) -> None:
    """A cached digest needs no registry, and shared layers are downloaded once."""
    layout = Layout(tmp_path / "image")
    digest = layout.add_image(LOWER, UPPER)
    entry = {"mediaType": MEDIA_MANIFEST, "digest": digest, "size": layout.path(digest).stat().st_size}
    layout.add_image(LOWER, make_tar(), tag="sister")
    other = layout.add_image(UPPER, architecture=OTHER.name, tag="other")
    foreign = entry | {
        "digest": other,
        "size": layout.path(other).stat().st_size,
        "platform": {"os": "linux", "architecture": OTHER.name},
    }
    own = entry | {"platform": {"os": "linux", "architecture": NATIVE.name}}
    index = layout.add_document({"schemaVersion": 2, "mediaType": MEDIA_INDEX, "manifests": [foreign, own]}, tag="both")
    with running_registry(tmp_path / "registry") as registry:
        for tag in ("both", "sister", "other"):
            registry.push(f"oci:{layout.root}:{tag}", f"some/image:{tag}")
        name = f"oci:{registry.host}/some/image"
        base = await make(tmp_path, f"{name}@{index}")
        assert base.digest == digest
        assert files_of(base, tmp_path) == FILES
        assert await make(tmp_path, f"{name}:both") == base
        assert not re.search(r'"GET /v2/some/image/manifests/both .* "python-httpx', (registry.folder / "log").read_text())
        with pytest.raises(UsageError, match=f"but for {OTHER.platform}"):
            await make(tmp_path, f"{name}:other")
        await make(tmp_path, f"{name}:sister")
        shared = json.loads(layout.path(digest).read_text())["layers"][0]["digest"]
        log = (registry.folder / "log").read_text()
        assert len(re.findall(rf'"GET /v2/some/image/blobs/{shared} [^"]*" 200 .* "python-httpx', log)) == 1
    assert await make(tmp_path, f"{name}@{index}") == await make(tmp_path, f"{name}@{digest}") == base
    said: list[str] = []
    assert await make(tmp_path, f"{name}:both", said=said) == base
    assert re.fullmatch("warning: .* is not reachable: .* from the cache, which may be out of date", said[0])


@pytest.mark.slow
async def test_a_rate_limit_fails_only_an_image_that_is_not_cached(tmp_path: Path) -> None:
    """A tag that has moved is followed as soon as the registry serves it."""
    layout = Layout(tmp_path / "image")
    old, new = layout.add_image(LOWER), layout.add_image(make_tar(member("new")), tag="new")
    current, limited = old, ()

    def answer(request) -> None:
        name = request.path.rpartition("/")[2]
        digest = name if name.startswith("sha256:") else current
        if request.command in limited:
            request.respond(429, Retry_After=7200)
        else:
            request.respond(200, layout.path(digest).read_bytes(), Docker_Content_Digest=digest)

    with misbehaving(answer) as host:
        name = f"oci:{host}/a/b:1"
        assert not await is_cached(tmp_path, name)
        await make(tmp_path, name)
        for current, limited, warns in ((old, ("GET",), False), (old, ("GET", "HEAD"), True), (new, ("GET",), True)):  # noqa: B007
            said: list[str] = []
            assert (await make(tmp_path, name, said=said)).digest == old
            assert said[0].startswith("warning: ") == warns
            assert await is_cached(tmp_path, name)
        with pytest.raises(UnavailableError, match="429"):
            await make(tmp_path, f"oci:{host}/a/b:2")
        limited = ()
        assert (await make(tmp_path, name)).digest == new


@pytest.mark.parametrize("user_id", [999, 1_000_000])
async def test_owners_modes_and_capabilities_are_kept_without_privileges(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, user_id: int
) -> None:
    """Overlayfs attributes are dropped, because the host kernel acts on them."""
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    capability = "\x01\x00\x00\x02\x00\x04" + "\x00" * 14
    given = {"security.capability": capability, "trusted.overlay.redirect": "/etc", "user.overlay.opaque": "y", "user.a": "n"}
    owner = {"uid": user_id, "gid": 70}
    lower = make_tar(
        folder("data", mode=0o2550, **owner),
        member("data/su", "x", mode=0o6111, **owner),
        member("data/pipe", type=tarfile.FIFOTYPE, mode=0o620, **owner),
        member("data/link", type=tarfile.SYMTYPE, linkname="su", **owner),
        member("ping", "x", mode=0o555, pax_headers={f"SCHILY.xattr.{name}": value for name, value in given.items()}),
        member("fake", mode=0, pax_headers={"SCHILY.xattr.user.capability": capability}),
    )
    Layout(tmp_path / "image").add_image(lower, make_tar(member("data/new")))
    layers = (await make(tmp_path, "oci:./image")).layers
    first, second = ({entry.path: entry for entry in read_erofs(layer)} for layer in layers)
    assert {path: (stat.filemode(entry.mode), entry.user_id, entry.group_id) for path, entry in first.items()} == {
        "": ("drwxr-xr-x", 0, 0),
        "data": ("dr-xr-s---", user_id, 70),
        "data/su": ("---s--s--x", user_id, 70),
        "data/pipe": ("prw--w----", user_id, 70),
        "data/link": ("lrwxrwxrwx", user_id, 70),
        "ping": ("-r-xr-xr-x", 0, 0),
        "fake": ("----------", 0, 0),
    }
    assert first["ping"].attributes == {"security.capability": capability.encode(), "user.a": b"n"}
    assert list(first["fake"].attributes) == ["user.capability"]
    assert (second["data"].mode, second["data"].user_id) == (first["data"].mode, user_id)
    await trio.run_process(["fsck.erofs", str(layers[0])], stdout=subprocess.DEVNULL)


async def test_files_are_spread_over_layers_that_would_be_too_large(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(oci_base_module, "BLOB_SIZE_MAX_BYTES", 100_000)
    large = [make_tar(member(f"big/{n}", random.Random(n).randbytes(40_000)), folder(f"empty/{n}")) for n in range(7)]
    layout = Layout(tmp_path / "image")
    layout.add_image(LOWER, UPPER, *large)
    base = await make(tmp_path, "oci:./image")
    assert max(layer.stat().st_size for layer in base.layers) <= 100_000
    layers = [{entry.path: entry for entry in read_erofs(layer)} for layer in base.layers]
    added = {f"{name}/{n}" for name in ("big", "empty") for n in range(7)}
    assert {path for layer in layers for path in layer} == {"", "big", "empty", *added, *FILES}
    assert [layer["d"].inode == layer["usr/b"].inode for layer in layers if "d" in layer] == [True]
    layout.add_image(make_tar(member("one", random.Random(0).randbytes(200_000))), tag="one")
    with pytest.raises(UsageError, match="does not fit into 5 compressed layers"):
        await make(tmp_path, "oci:./image:one")


async def test_a_large_archive_reports_progress(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("formation.pack.oci.blob.REPORT_SIZE_BYTES", 1000)
    Layout(tmp_path / "image").add_image(LOWER, UPPER)
    shutil.make_archive(str(tmp_path / "image"), "gztar", tmp_path / "image")
    said: list[str] = []
    await make(tmp_path, "oci:./image.tar.gz", said=said)
    assert {"decompressed", "unpacked", "compressing,"} <= {line.split()[0] for line in said}


@pytest.mark.slow
@NEEDS_REGISTRY
@pytest.mark.parametrize("kind", ["oci-archive", "docker-archive"])
async def test_an_image_is_read_from_a_tar(tmp_path: Path, kind: str) -> None:
    """The tar holds an OCI layout or `docker save` output, and may be compressed."""
    Layout(tmp_path / "image").add_image(LOWER, UPPER, run={"Cmd": ["a"]})
    target = f"{kind}:{tmp_path}/image.tar:some/image:1"
    await trio.run_process(["skopeo", "copy", "--quiet", f"oci:{tmp_path}/image", target])
    base = await make(tmp_path, "oci:./image.tar")
    assert files_of(base, tmp_path) == FILES
    assert base.run.entrypoint == ("a",)
    (tmp_path / "image.tar.gz").write_bytes(gzip.compress((tmp_path / "image.tar").read_bytes()))
    assert (await make(tmp_path, "oci:./image.tar.gz:1")).digest == base.digest
    with pytest.raises(UsageError, match=r"has (no image|0 images) '2'"):
        await make(tmp_path, "oci:./image.tar:2")


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("umoci") is None or os.geteuid() != 0, reason="no umoci: ./bootstrap setup")
async def test_the_files_match_what_umoci_unpacks(tmp_path: Path) -> None:
    """umoci is an independent implementation of the specification."""
    layers = [
        LOWER,
        make_tar(member("etc/new", "n"), member("etc/.wh..wh..opq"), member("usr/.wh.a"), member("usr/sub/z", "z")),
        make_tar(
            member(".wh.lib"), folder("usr/sub", mode=0o700), member("usr/b", type=tarfile.DIRTYPE), member("usr/b/in", "i")
        ),
    ]
    Layout(tmp_path / "image").add_image(*layers)
    await trio.run_process(["umoci", "raw", "unpack", "--image", f"{tmp_path}/image:latest", str(tmp_path / "theirs")])
    assert files_of(await make(tmp_path, "oci:./image"), tmp_path) == look(tmp_path / "theirs")


def damaged(tmp_path: Path, how: str) -> str:
    """Write a layout with one defect, and return its reference."""
    layout = Layout(tmp_path / "image")
    digest = layout.add_image(LOWER, UPPER)
    manifest = json.loads(layout.path(digest).read_text())
    blob = layout.path(manifest["layers"][1]["digest"])
    match how:
        case "bytes":
            blob.write_bytes(gzip.compress(LOWER)[: blob.stat().st_size].ljust(blob.stat().st_size, b"x"))
        case "size":
            blob.write_bytes(blob.read_bytes() + b"x")
        case "missing":
            blob.unlink()
        case "manifest":
            layout.path(digest).write_text(layout.path(digest).read_text().replace("sha256", "sha257", 1))
        case "artifact":
            layout.add_document(
                manifest | {"config": manifest["config"] | {"mediaType": "application/vnd.cncf.helm.config.v1+json"}}, tag="x"
            )
            return "oci:./image:x"
        case "both":
            layout.add_document(manifest | {"manifests": []}, tag="x")
            return "oci:./image:x"
        case "rounds":
            document = {"schemaVersion": 2, "mediaType": MEDIA_INDEX, "manifests": [layout.entries[0]]}
            for number in range(5):
                layout.add_document(document, tag=f"{number}")
                document = document | {"manifests": [layout.entries[-1]]}
            return "oci:./image:4"
        case "diff_ids":
            layout.add_image(LOWER, rootfs={"type": "layers", "diff_ids": []}, tag="x")
            layout.add_image(LOWER, tag="y")
            return "oci:./image:z"
        case "no image":
            (layout.root / "index.json").unlink()
        case "outside":
            (tmp_path / "link").symlink_to("/")
            return "oci:./link/tmp"
    return "oci:./image"


WAYS = {
    "bytes": "layer 2 of oci:./image is corrupt|does not match its digest",
    "size": "has the wrong size for blob",
    "missing": "lacks blob",
    "manifest": "does not match its digest",
    "artifact": "is not a container image: its config has the type 'application/vnd.cncf.helm",
    "both": "is neither an index nor a manifest",
    "rounds": "has too many nested indexes",
    "diff_ids": "has no image 'z'",
    "no image": "has neither index.json nor manifest.json",
    "outside": "is outside the build context",
}


@pytest.mark.parametrize("how", WAYS)
async def test_an_invalid_image_is_rejected_and_is_not_cached(tmp_path: Path, how: str) -> None:
    with pytest.raises(FormationError, match=WAYS[how]) as caught:
        await make(tmp_path, damaged(tmp_path, how))
    assert caught.value.hint
    # Only the lower layer is intact.
    assert [path.parts[-3] for path in (tmp_path / "cache").rglob("*.erofs")] in ([], ["layers"])


async def test_concurrent_builds_convert_an_image_once(tmp_path: Path) -> None:
    Layout(tmp_path / "image").add_image(LOWER, UPPER)
    bases: list[OciBase] = []
    said: list[str] = []

    async def one() -> None:
        bases.append(await make(tmp_path, "oci:./image", said=said))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(one)
        nursery.start_soon(one)
    assert bases[0] == bases[1]
    assert sum("layer 1 of 2" in line for line in said) == 1
