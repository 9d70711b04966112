"""Decoders of untrusted JSON, tar and text, and of node-to-node requests outside the state layer.

A JSON decoder's input is CBOR that is converted to JSON, so that mutations change values as well as bytes.
"""

from __future__ import annotations

import io
import json
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import msgspec
import zstandard

from formation.compose.mapping.network.reach import find_places
from formation.core.codec import Hash, decode, encode, encode_plain
from formation.core.errors import DecodeError, FormationError, HostError, RemoteFault, UsageError
from formation.core.event.copies import Receipt
from formation.core.files.space import Space
from formation.core.ids import digest_of
from formation.core.linux.architecture import ARCHITECTURES
from formation.core.model.copies import PointRef
from formation.core.model.images.builds import with_build
from formation.core.model.images.tag import read_tag
from formation.core.model.secret import SALT_SIZE_BYTES, Secret, Secrets, encode_secrets, parse_secrets
from formation.core.model.workload.host.access import is_permission, parse_permission, permissions_to_reach
from formation.core.model.workload.use import DiskFill, VmUse
from formation.core.workflows.journal import Journal, pack
from formation.net.rotation.wire import Drain, Drained, Rotation, Watch
from formation.node.features.access.grants import read_shared
from formation.node.features.apps.routing import RoutingRequest
from formation.node.features.guest.attach import RunLogRequest
from formation.node.features.images.relay import WorkRequest
from formation.node.features.vms.migrate import MigratePermit
from formation.node.features.volumes.disks import DiskPermit
from formation.node.features.workflows.api import ProgressRequest
from formation.node.proxy.forward import ForwardedRequest, ForwardedResponse
from formation.node.queries.probes.dial_back import DialBackRequest
from formation.node.queries.probes.topology import Link, Paths
from formation.p2p.wire.rpc import AnswerDecoder, encode_error, encode_response
from formation.pack.manifest import MEDIA_CONFIG, MEDIA_MANIFEST, config_bytes, manifest_bytes, parse_manifest
from formation.pack.oci.merge import MergedFiles, difference
from formation.pack.oci.platforms import check_platform, pick_platform
from formation.pack.oci.registry_auth import parse_challenge
from formation.pack.oci.runtime_config import run_defaults
from formation.pack.oci.schema import (
    CONFIG_TYPES,
    Descriptor,
    Manifest,
    check_container,
    parse_config,
    parse_document,
    parse_saved,
    pick_tagged,
)
from formation.pack.oci.tar import TarReader
from formation.pack.pull.protocol import BlobPart, BlobRequest, BlobResponse
from formation.pack.store.chunks import ChunkList, chunk_list_bytes, parse_chunk_list
from formation.vmm.copies.objects.wire import HoldRequest, HoldUpdate, Open, split_ids
from formation.vmm.disks.catalog import DiskReceipt
from formation.vmm.disks.retained import DiskSet
from formation.vmm.hypervisor.cloud_hypervisor.wire import EventDecoder, causes_of
from formation.vmm.hypervisor.qemu.qmp import QmpCodec
from formation.vmm.migration.wire import Channel, GuestCheck, Offer, PlacementRef, Seed, TransferDone
from formation.vmm.service.conditions import Condition
from formation.vmm.service.obstacles import ObstacleReport
from formation.vmm.service.use import UseReport
from tests.unit.pack.container_images import folder, hard_link, link, make_tar, member
from tests.unit.pack.manifests import CONFIG, MANIFEST, D

Take = Callable[[bytes], Any]


def refusing(take: Take, *errors: type[Exception]) -> Take:
    """Wrap a decoder that raises user-facing errors, converting `errors` to DecodeError."""

    def refuse(data: bytes) -> None:
        try:
            take(data)
        except errors as exc:
            raise DecodeError(str(exc)) from exc

    return refuse


def json_of(data: bytes) -> bytes:
    """Convert CBOR to JSON. Other data is returned unchanged."""
    try:
        return msgspec.json.encode(decode(data, Any, what="value"), order="sorted")
    except (DecodeError, TypeError, ValueError):
        return data


def _take_permission(data: bytes) -> None:
    assert is_permission(parse_permission(data.decode(errors="replace")))


def _take_setting(data: bytes) -> None:
    for host, port in find_places(data.decode(errors="replace")):
        assert all(map(is_permission, permissions_to_reach(host, port)))


def _take_image(data: bytes) -> None:
    """Parse an otherwise valid image manifest with an arbitrary config and layers."""
    value = decode(data, Any, what="value")
    config, layers = value if isinstance(value, list) and len(value) == 2 else (value, [])
    inner = json_of(encode_plain(config))
    described = {"data": inner, "digest": digest_of(inner), "mediaType": MEDIA_CONFIG, "size": len(inner)}
    whole = {"config": described, "layers": layers, "mediaType": MEDIA_MANIFEST, "schemaVersion": 2}
    raw = json_of(encode_plain(whole))
    assert manifest_bytes(parse_manifest(raw)) == raw


def _take_index(data: bytes) -> None:
    """Parse an OCI index or manifest, up to the point of the next fetch."""
    document = parse_document(json_of(data), what="image")
    if isinstance(document, Manifest):
        check_container(document, what="image")
        return
    pick_platform(document, ARCHITECTURES, what="image")
    pick_tagged(document, tag="", digest="", what="image")


def _take_config(data: bytes) -> None:
    manifest = Manifest(config=Descriptor(digest=D[0], size=1), layers=[Descriptor(digest=D[1], size=1)])
    config = parse_config(json_of(data), manifest, what="image")
    check_platform(config, ARCHITECTURES, what="image")
    run_defaults(config.config, what="image")


def _take_layer(data: bytes) -> None:
    """Apply a layer on top of a fixed one and compute their difference."""
    files = MergedFiles()
    for tar in (LAYER, data):
        files.begin_layer("layer")
        below = files.snapshot()
        reader = TarReader(io.BytesIO(tar), what="layer")
        for each in reader:
            reader.copy(len)
            files.apply(each)
    difference(below, files.snapshot())


def _take_part(data: bytes) -> None:
    BlobPart(BlobResponse("ok", 4096, "zstd", len(data)), data).content(4096)


def _take_answer(data: bytes) -> None:
    decoder = AnswerDecoder(size_max_bytes=4096)
    try:
        for piece in (data[: len(data) // 2], data[len(data) // 2 :]):
            decoder.feed(piece)
    except DecodeError:
        raise
    except FormationError:
        pass  # A valid response that carries the peer's error.


def _take_hypervisor(data: bytes) -> None:
    """Decode the output of Cloud Hypervisor, which a guest may have compromised."""
    decoder = EventDecoder()
    for piece in (data, data[: len(data) // 2], json_of(data) + b"\n}"):
        decoder.feed(piece)
    causes_of(json_of(data))


def _take_qmp(data: bytes) -> None:
    QmpCodec().feed(json_of(data) + b"\n")


def struct_of(as_type: type[msgspec.Struct]) -> Take:
    return lambda data: encode(decode(data, as_type))


_CHUNKS = ChunkList((20_000, 5), (Hash(bytes(32)), Hash(bytes(32))))
LAYER = make_tar(
    folder("usr/"), member("usr/a", "a"), link("bin", "usr"), hard_link("bin/b", "usr/a"), member("usr/.wh.a"), member("é" * 80)
)
_DESCRIPTOR = {"digest": D[0], "size": 9, "mediaType": CONFIG_TYPES[0]}
_LAYER_DESCRIPTOR = {**_DESCRIPTOR, "mediaType": "application/vnd.oci.image.layer.v1.tar"}
_RUN = {
    "User": "1:2",
    "ExposedPorts": {"80/tcp": {}},
    "Env": ["A=b"],
    "Entrypoint": ["/a"],
    "Cmd": ["b"],
    "WorkingDir": "/",
    "Healthcheck": {"Test": ["CMD-SHELL", "true"], "Interval": 1_000_000_000, "Retries": 2},
}
_DISKS = DiskSet(
    id="d", vm_id="v", name="n", owner="o", fence=(1, 2), reason="r", disks=("root",), snapshots=(), size_bytes=3, written_ms=4
)
_HOLD = PlacementRef("vm-aaaaaaaaaaaaaaaa", 1, 2)
_SECRETS = Secrets(account="did:key:z", salt=bytes(SALT_SIZE_BYTES), secrets=(Secret("A", b"b", True), Secret("c.pem", b"d")))

DOCUMENTS: Mapping[str, tuple[Take, tuple[bytes, ...]]] = {
    "image's manifest": (
        _take_image,
        (encode_plain([json.loads(config_bytes(CONFIG)), json.loads(manifest_bytes(MANIFEST))["layers"]]),),
    ),
    "image's manifest, bare": (parse_manifest, (manifest_bytes(MANIFEST),)),
    "chunk list": (partial(parse_chunk_list, size_bytes=20_005), (chunk_list_bytes(_CHUNKS),)),
    "blob request": (struct_of(BlobRequest), (encode(BlobRequest(D[0], 0, 1)),)),
    "blob answer": (struct_of(BlobResponse), (encode(BlobResponse("ok", 2, "raw", 1)),)),
    "blob part": (refusing(_take_part, RemoteFault), (zstandard.ZstdCompressor().compress(bytes(4096)),)),
    "container image": (
        refusing(_take_index, UsageError),
        (
            encode_plain({"config": _DESCRIPTOR, "layers": [_LAYER_DESCRIPTOR]}),
            encode_plain({"manifests": [{**_DESCRIPTOR, "platform": {"os": "linux", "architecture": "amd64"}}]}),
        ),
    ),
    "container's config": (
        refusing(_take_config, UsageError),
        (encode_plain({"os": "linux", "architecture": "amd64", "config": _RUN, "rootfs": {"diff_ids": [D[2]]}}),),
    ),
    "saved image": (
        refusing(lambda data: parse_saved(json_of(data), tag="", what="image"), UsageError),
        (encode_plain([{"Config": "a", "Layers": ["b"], "RepoTags": ["c:d"]}]),),
    ),
    "container's layer": (refusing(_take_layer, UsageError), (LAYER,)),
    "registry's challenge": (lambda data: parse_challenge(data.decode("latin-1")), (b'Bearer realm="https://a",service="b"',)),
    "image's tag": (lambda data: read_tag("did:key:z", "image/" + data.decode("latin-1"), data), (b"web:1.2",)),
    "list of builds": (lambda data: with_build(data, digest_of(b"")), (with_build(b"", digest_of(b"x")),)),
    "secrets": (parse_secrets, (encode_secrets(_SECRETS),)),
    "answer of a call": (_take_answer, (encode_response(b"payload"), encode_error(UsageError("what", hint="how")))),
    "api request": (struct_of(ForwardedRequest), (encode(ForwardedRequest("GET", "/v1/vms", "", b"permit")),)),
    "api answer": (struct_of(ForwardedResponse), (encode(ForwardedResponse(200, "text/plain")),)),
    "image work": (struct_of(WorkRequest), (encode(WorkRequest("build", {"a": "b"}, b"permit")),)),
    "retained disks": (struct_of(DiskSet), (encode(_DISKS),)),
    "disk permit": (struct_of(DiskPermit), (encode(DiskPermit(node="a")),)),
    "migration's offer": (struct_of(Offer), (encode(Offer(_HOLD, 3, "qemu/kvm", "")),)),
    "run log request": (struct_of(RunLogRequest), (encode(RunLogRequest(1, 0, b"permit")),)),
    "rotation's watch": (struct_of(Watch), (encode(Watch(True)),)),
    "rotation": (struct_of(Rotation), (encode(Rotation(("vm-a",), (Drain("vm-b", 1, True),), ("vm-c",))),)),
    "progress request": (struct_of(ProgressRequest), (encode(ProgressRequest(b"permit", "a.1")),)),
    "journal": (Journal, (pack({"failure": {"code": "failed"}}),)),
    "permission": (refusing(_take_permission, UsageError), (b"192.168.1.0/24:80", b"host:1", b"storage:nas", b"/dev/ttyS0")),
    "addresses in a setting": (_take_setting, (b"smb://ann:x@192.168.1.5:445/a,nas.lan host.docker.internal:80",)),
    "shared grant": (lambda data: read_shared(json_of(data)), (encode_plain({"allowed": {"lan": None}, "denied": ["host"]}),)),
    "routing request": (struct_of(RoutingRequest), (encode(RoutingRequest("vm-a")),)),
    "rotation's acknowledgement": (struct_of(Drained), (encode(Drained(1)),)),
    "objects' request": (struct_of(Open), (encode(Open("vm-" + "a" * 16, True, b"proof")),)),
    "objects' ids": (split_ids, (bytes(64),)),
    "use report": (
        struct_of(UseReport),
        (encode(UseReport({"vm-a": VmUse(disks=(DiskFill(name="root", used_bytes=1, free_bytes=2, stored_bytes=3),))})),),
    ),
    "dial-back request": (struct_of(DialBackRequest), (encode(DialBackRequest((4700,), (80,))),)),
    "node paths": (struct_of(Paths), (encode(Paths((Link("b", "192.0.2.1"),))),)),
    "node obstacles": (struct_of(ObstacleReport), (encode(ObstacleReport({"a/b": "c"})),)),
    "node condition": (struct_of(Condition), (encode(Condition(Space.FULL, ("vm-" + "a" * 16,))),)),
    "hold request": (struct_of(HoldRequest), (encode(HoldRequest("vm-" + "a" * 16, bytes(32), 7, False, (bytes(32),))),)),
    "hold update": (struct_of(HoldUpdate), (encode(HoldUpdate(1, 2, Receipt("n", True, bytes(64)))),)),
    "migration's end": (struct_of(TransferDone), (encode(TransferDone(5, 4)),)),
    "disk receipt": (struct_of(DiskReceipt), (encode(DiskReceipt(fence=(7, 2), point=PointRef("s", 3), disks=("root",))),)),
    "migration's check": (struct_of(GuestCheck), (encode(GuestCheck(_HOLD, "qemu/kvm", b"{}")),)),
    "migration's seed": (struct_of(Seed), (encode(Seed(7)),)),
    "migration's channel": (struct_of(Channel), (encode(Channel(bytes(16), "main")),)),
    "migration's wish": (struct_of(MigratePermit), (encode(MigratePermit(from_node="a", to_node="b")),)),
    "cloud hypervisor": (_take_hypervisor, (encode_plain({"source": "vm", "event": "shutdown", "properties": {}}),)),
    "qmp": (refusing(_take_qmp, HostError), (encode_plain({"event": "SHUTDOWN", "data": {"guest": True}}),)),
}
"""Name → (decoder, valid inputs)."""
