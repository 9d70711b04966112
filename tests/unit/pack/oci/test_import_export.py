"""Export and import of Formation images, and reading them with other tools."""

from __future__ import annotations

import json
import shutil
import tarfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path

import msgspec
import pytest
import trio

from formation.core.crypto.keys import KeyPair
from formation.core.errors import DeniedError, HostError, UsageError
from formation.core.ids import digest_of
from formation.core.linux.architecture import ARCHITECTURES
from formation.pack.manifest import (
    MEDIA_INITRAMFS,
    MEDIA_KERNEL,
    MEDIA_LAYER,
    BlobRef,
    EnvVar,
    HistoryStep,
    ImageConfig,
    ImageManifest,
    manifest_bytes,
    manifest_digest,
)
from formation.pack.oci.import_export import BundledImage, ImageExchange
from formation.pack.oci.layout import ImageBundle
from formation.pack.oci.registry_worker import RegistryWorker
from formation.pack.oci.source import _file_in, find_manifest, open_source
from formation.pack.provenance import Provenance, sign_provenance
from formation.pack.reference import parse_base
from formation.pack.service_options import ServiceOptions, with_options
from formation.pack.store.blobs import BlobStore
from formation.testing.transport import LoopbackNetwork
from tests.unit.pack.container_images import NEEDS_REGISTRY, running_registry, write_bundle
from tests.unit.pack.images import build, make_node, running

KEY, BUILDER = KeyPair(bytes(32)), KeyPair(bytes([1]) * 32)


class Node:
    """A node's image store."""

    def __init__(self, folder: Path) -> None:
        self.store = BlobStore(folder)
        self.store.prepare()
        self.exchange = ImageExchange(folder, self.store, lambda _: nullcontext())
        self.work = folder


def make_image(store: BlobStore, *, name: str = "hello") -> ImageManifest:
    """Store an image of small blobs that cannot boot."""
    blobs = [
        BlobRef(kind, store.add_bytes(data), len(data))
        for kind, data in [(MEDIA_KERNEL, b"kernel" * 50_000), (MEDIA_INITRAMFS, b"initramfs"), (MEDIA_LAYER, b"layer" * 999)]
    ]
    config = ImageConfig(
        name=name,
        description="",
        vcpus=1,
        memory_mib=256,
        disk_gib=1,
        gpus={},
        entrypoint=("httpd", "-f"),
        workdir="/www",
        env=(EnvVar("system", "A", "b"), EnvVar("user:root", "PRIVATE", "x")),
        users=(),
        expose=((80, "tcp"),),
        disable_root=False,
        health=None,
        built_from=digest_of(b"inputs"),
        history=(HistoryStep("COPY www /www", 0),),
    )
    # Give the kernel a fake chunk list.
    blobs[0] = msgspec.structs.replace(blobs[0], chunks=store.add_bytes(b"chunks of the kernel"))
    manifest = ImageManifest(config=config, kernel=blobs[0], initramfs=(blobs[1],), layers=(blobs[2],))
    store.add_bytes(manifest_bytes(manifest))
    return manifest


async def export(node: Node, manifest: ImageManifest) -> ImageBundle:
    return await node.exchange.export(manifest_digest(manifest), manifest, key=KEY, built_by=BUILDER.node_id)


async def take(node: Node, context: Path, text: str) -> BundledImage | None:
    reference = parse_base(text)
    (node.work / "work").mkdir(exist_ok=True)
    with trio.fail_after(60):
        async with (
            RegistryWorker(reference) as registry,
            open_source(
                reference,
                context_dir=context,
                store=node.store,
                work=node.work / "work",
                report=lambda _: None,
                registry=registry,
            ) as source,
        ):
            bundle = (await find_manifest(source, reference, ARCHITECTURES)).manifest
            image = await node.exchange.find(source, bundle)
            if image is not None:
                await node.exchange.fetch(source, image, report=lambda _: None)
            return image


async def write_tar(bundle: ImageBundle, path: Path) -> None:
    path.write_bytes(b"".join([piece async for piece in bundle.tar()]))


async def test_an_export_shows_cmd_and_stop_signal(tmp_path: Path) -> None:
    """Tools for containers see them apart from the entrypoint, and none of the variables that store them."""
    node = Node(tmp_path / "node")
    image = make_image(node.store)
    config = with_options(image.config, ServiceOptions(cmd_count=1, stop_signal=3))
    manifest = msgspec.structs.replace(image, config=config)
    node.store.add_bytes(manifest_bytes(manifest))
    exported = b"".join([piece async for piece in (await export(node, manifest)).tar()])
    assert b'"Cmd":["-f"],"Entrypoint":["httpd"],"Env":["A=b"]' in exported
    assert b'"StopSignal":"SIGQUIT"' in exported


async def test_an_image_round_trips_through_a_directory_and_a_tar(tmp_path: Path) -> None:
    """The digest, blobs and provenance are preserved."""
    here, there, third = (Node(tmp_path / name) for name in ("here", "there", "third"))
    manifest = make_image(here.store)
    bundle = await export(here, manifest)
    write_bundle(bundle, tmp_path / "layout")
    await write_tar(bundle, tmp_path / "image.tar")
    assert (tmp_path / "image.tar").stat().st_size == sum(512 + f.size_bytes + -f.size_bytes % 512 for f in bundle.files) + 1024
    said = Provenance(
        image=bundle.digest,
        name="hello",
        built_from=manifest.config.built_from,
        built_by=BUILDER.node_id,
        signed_by=KEY.node_id,
    )
    for node, reference in ((there, "oci:./layout"), (third, "oci:./image.tar:hello")):
        taken = await take(node, tmp_path, reference)
        assert taken is not None
        assert (taken.digest, taken.manifest, taken.provenance) == (bundle.digest, manifest, (said,))
        assert node.exchange.provenance(bundle.digest, manifest) == (said,)
        small = (b"initramfs", b"chunks of the kernel", manifest_bytes(manifest))
        assert all(node.store.check_blob(digest_of(data), size_bytes=len(data)) for data in small)
    # Imported provenance is included in the next export.
    passed_on = await there.exchange.export(bundle.digest, manifest, key=BUILDER, built_by=BUILDER.node_id)
    write_bundle(passed_on, tmp_path / "again")
    taken = await take(third, tmp_path, "oci:./again")
    assert taken is not None
    assert {each.signed_by for each in taken.provenance} == {KEY.node_id, BUILDER.node_id}


async def test_an_export_is_reproducible(tmp_path: Path) -> None:
    node = Node(tmp_path / "here")
    manifest = make_image(node.store)
    for name in ("a", "b"):
        await write_tar(await export(node, manifest), tmp_path / name)
    assert (tmp_path / "a").read_bytes() == (tmp_path / "b").read_bytes()
    with tarfile.open(tmp_path / "a") as archive:
        assert {(member.mtime, member.uid, member.mode) for member in archive} == {(0, 0, 0o644)}


@pytest.mark.slow
@NEEDS_REGISTRY
@pytest.mark.skipif(shutil.which("umoci") is None, reason="no umoci: ./bootstrap setup")
async def test_skopeo_umoci_and_a_registry_accept_an_export(tmp_path: Path) -> None:
    """The digest and provenance survive a round trip through the registry."""
    here, there = Node(tmp_path / "here"), Node(tmp_path / "there")
    manifest = make_image(here.store)
    bundle = await export(here, manifest)
    write_bundle(bundle, tmp_path / "layout")
    await write_tar(bundle, tmp_path / "image.tar")
    for place in ("oci:layout", "oci-archive:image.tar"):
        done = await trio.run_process(["skopeo", "inspect", place], cwd=tmp_path, capture_stdout=True)
        shown = json.loads(done.stdout)
        assert shown["Labels"] == {"network.formation.image": bundle.digest}
        assert (shown["Architecture"], shown["Env"]) == ("amd64", ["A=b"])
        assert manifest.kernel.digest in shown["Layers"]
    done = await trio.run_process(["umoci", "stat", "--image", "layout:hello"], cwd=tmp_path, capture_stdout=True)
    assert b"COPY www /www" in done.stdout
    with running_registry(tmp_path / "registry") as registry:
        registry.push(f"oci:{tmp_path}/layout", "my/hello:1")
        taken = await take(there, tmp_path, f"oci:{registry.host}/my/hello:1")
    assert taken is not None
    assert (taken.digest, len(taken.provenance)) == (bundle.digest, 1)


@asynccontextmanager
async def changed_layout(tmp_path: Path) -> AsyncIterator[tuple[Node, Path, ImageManifest]]:
    """Yield an exported layout to corrupt, then check that its manifest was not imported."""
    here, there = Node(tmp_path / "here"), Node(tmp_path / "there")
    manifest = make_image(here.store)
    write_bundle(await export(here, manifest), tmp_path / "layout")
    yield there, tmp_path / "layout" / "blobs" / "sha256", manifest
    assert not there.store.has_blob(manifest_digest(manifest))


async def test_a_bundle_with_a_corrupt_blob_is_rejected(tmp_path: Path) -> None:
    async with changed_layout(tmp_path) as (node, blobs, manifest):
        path = blobs / manifest.kernel.digest[7:]
        path.write_bytes(path.read_bytes()[:-1] + b"!")
        with pytest.raises(UsageError, match="does not match its digest"):
            await take(node, tmp_path, "oci:./layout")


@pytest.mark.parametrize(
    ("signed_by", "image", "error"),
    [(BUILDER.node_id, "", DeniedError), (KEY.node_id, digest_of(b"other"), UsageError)],
)
async def test_provenance_with_a_wrong_signer_or_image_is_rejected(
    tmp_path: Path, signed_by: str, image: str, error: type[Exception]
) -> None:
    async with changed_layout(tmp_path) as (node, blobs, manifest):
        index = json.loads((blobs.parents[1] / "index.json").read_text())
        bundle = json.loads((blobs / index["manifests"][0]["digest"][7:]).read_text())
        said = Provenance(
            image=digest_of(b"other") if image else manifest_digest(manifest),
            name="hello",
            built_from=manifest.config.built_from,
            built_by=KEY.node_id,
            signed_by=signed_by,
        )
        for data, entry in [(sign_provenance(said, KEY.sign), bundle["layers"][1])]:
            entry |= {"digest": digest_of(data), "size": len(data)}
            (blobs / entry["digest"][7:]).write_bytes(data)
        data = json.dumps(bundle).encode()
        index["manifests"][0] |= {"digest": digest_of(data), "size": len(data)}
        (blobs / digest_of(data)[7:]).write_bytes(data)
        (blobs.parents[1] / "index.json").write_text(json.dumps(index))
        with pytest.raises(error, match=r"is not signed by|is about another image"):
            await take(node, tmp_path, "oci:./layout")


async def test_a_node_imports_another_nodes_export_with_its_provenance(tmp_path: Path) -> None:
    network = LoopbackNetwork(1, delay_s=(0.0, 0.001))
    giver, taker = make_node(network, tmp_path, 1), make_node(network, tmp_path, 2)
    async with running([giver, taker]):
        built = await build(giver.pack, tmp_path / "context")
        write_bundle(
            await giver.pack.export_image(built.digest, key=KEY, built_by=giver.p2p.node_id), tmp_path / "out" / "image"
        )
        found = await taker.pack.import_image(parse_base("oci:./image"), context_dir=tmp_path / "out", progress=lambda _: None)
        assert (found.digest, found.was_container, taker.pack.has_image(built.digest)) == (built.digest, False, True)
        assert [each.built_by for each in found.provenance] == [giver.p2p.node_id]
        assert taker.pack.provenance(built.digest) == found.provenance
        assert (await taker.pack.verify_image(built.digest)).is_whole


def test_invalid_stored_statement_is_an_error_and_is_kept(tmp_path: Path) -> None:
    """Reading provenance never deletes a statement. An unfinished write is skipped."""
    node = Node(tmp_path)
    manifest = make_image(node.store)
    digest = manifest_digest(manifest)
    path = tmp_path / "statements" / digest.removeprefix("sha256:") / KEY.node_id
    path.parent.mkdir(parents=True)
    path.with_suffix(".tmp").write_bytes(b"{")
    assert node.exchange.provenance(digest, manifest) == ()
    path.write_bytes(b"{")
    with pytest.raises(HostError, match=f"cannot read provenance statement {path}:"):
        node.exchange.provenance(digest, manifest)
    assert path.read_bytes() == b"{"
    path.unlink()
    assert node.exchange.provenance(digest, manifest) == ()


def test_a_layout_cannot_name_files_outside_itself(tmp_path: Path) -> None:
    layout = tmp_path / "layout"
    layout.mkdir()
    for directory in (tmp_path, layout):
        (directory / "real").write_text("x")
    (layout / "inside").symlink_to("real")
    (layout / "outside").symlink_to(tmp_path / "real")
    (layout / "blobs").symlink_to("..")
    assert _file_in(layout, "inside") is not None
    assert [_file_in(layout, name) for name in ("outside", "blobs/real", "../real")] == [None] * 3
