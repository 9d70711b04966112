"""Converting an image back into a container image. tests/e2e/homelab/test_to_docker.py runs one in Docker."""

import io
import json
import shutil
import tarfile
from pathlib import Path

import msgspec
import pytest

from formation.core.errors import DecodeError
from formation.core.health import HealthCheck
from formation.core.ids import digest_of
from formation.pack.manifest import MEDIA_LAYER, BlobRef, manifest_bytes, manifest_digest
from formation.pack.oci.container_archive import write_container_archive
from formation.pack.service_options import ServiceOptions, with_options
from tests.unit.pack.container_images import Layout, folder, hard_link, link, make_tar, member, write_bundle
from tests.unit.pack.oci.test_convert import make
from tests.unit.pack.oci.test_import_export import Node, export, make_image

pytestmark = pytest.mark.skipif(shutil.which("fsck.erofs") is None, reason="no erofs-utils: ./bootstrap setup")
CAPABILITY = {"SCHILY.xattr.security.capability": "\1\0\0\2\0\4" + "\0" * 14}
LOWER = make_tar(
    folder("bin", 0o555),
    member("bin/a", "a" * 100_000, mode=0o4750, uid=70_000, gid=71, mtime=1234, pax_headers=CAPABILITY),
    hard_link("bin/b", "bin/a"),
    link("sh", "bin/a"),
    member("shadow", "x", mode=0),
    member("gone", "x"),
)


async def bundle_of(tmp_path: Path) -> str:
    Layout(tmp_path / "layout").add_image(LOWER, make_tar(member(".wh.gone")))
    node, base = Node(tmp_path / "node"), await make(tmp_path, "oci:./layout")
    layers = tuple(BlobRef(MEDIA_LAYER, node.store.add_bytes(each.read_bytes()), each.stat().st_size) for each in base.layers)
    image = make_image(node.store)
    config = msgspec.structs.replace(image.config, health=HealthCheck(command=("check",), interval_s=7))
    config = with_options(config, ServiceOptions(cmd_count=1, volumes=("/data",), labels=(("a", "b"),)))
    image = msgspec.structs.replace(image, layers=layers, config=config)
    node.store.add_bytes(manifest_bytes(image))
    write_bundle(await export(node, image), tmp_path / "bundle")
    return manifest_digest(image)


async def test_an_image_has_its_files_and_defaults_again(tmp_path: Path) -> None:
    digest, output = await bundle_of(tmp_path), io.BytesIO()
    write_container_archive(tmp_path / "bundle", digest, output.write, tag="a:1", work=tmp_path)
    with tarfile.open(fileobj=io.BytesIO(output.getvalue())) as archive:
        files = {each.name: archive.extractfile(each).read() for each in archive}
    (manifest,), config = json.loads(files["manifest.json"]), json.loads(files["config.json"])
    assert config["rootfs"]["diff_ids"] == [digest_of(files[name]) for name in manifest["Layers"]]
    run = config["config"]
    assert (run["Entrypoint"], run["Cmd"], run["Env"], run["Volumes"]) == (["httpd"], ["-f"], ["A=b"], {"/data": {}})
    assert (run["Labels"]["a"], run["Healthcheck"]["Test"], run["Healthcheck"]["Interval"]) == (
        "b",
        ["CMD", "check"],
        7 * 10**9,
    )
    with tarfile.open(fileobj=io.BytesIO(files["layer-0.tar"])) as lower:
        first, second = sorted(map(lower.getmember, ("bin/a", "bin/b")), key=tarfile.TarInfo.islnk)
        assert (first.mode, first.uid, first.gid, first.mtime, first.pax_headers) == (0o4750, 70_000, 71, 1234, CAPABILITY)
        assert (lower.extractfile(first).read(), second.linkname) == (b"a" * 100_000, first.name)
        assert (lower.getmember("sh").linkname, lower.getmember("shadow").mode, lower.getmember("bin").mode) == (
            "bin/a",
            0,
            0o555,
        )
    with tarfile.open(fileobj=io.BytesIO(files["layer-1.tar"])) as upper:
        assert upper.getnames() == [".wh.gone"]


async def test_a_corrupt_layer_is_rejected(tmp_path: Path) -> None:
    digest = await bundle_of(tmp_path)
    for blob in (tmp_path / "bundle/blobs/sha256").iterdir():
        if not digest.endswith(blob.name):
            blob.write_bytes(blob.read_bytes() + b"x")
    with pytest.raises(DecodeError, match="corrupt"):
        write_container_archive(tmp_path / "bundle", digest, io.BytesIO().write, tag="a:1", work=tmp_path)
