"""Image operations on the local node, and on a remote node through it."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio

from formation.core.event import ImageBuilt
from formation.core.health import HealthCheck
from formation.core.model.build_context import ContextItem
from formation.node.features.images.relay import PERMIT_VERB, PROTOCOL, RECEIVE_TIMEOUT_S, SERVED_PER_PEER_MAX
from formation.p2p.router.framing import send_frame
from tests.unit.node.features.api.declared import check_response
from tests.unit.node.nodes import OTHER, Nodes, context, eventually, running

pytestmark = pytest.mark.slow

Clock = trio.abc.Clock
ASKED, OTHER_NODE = 0, 1


def permit(nodes: Nodes, **changes: object) -> str:
    fields = {"verb": PERMIT_VERB, "object_id": nodes.keys[OTHER_NODE].node_id} | changes
    return base64.urlsafe_b64encode(nodes.sign(**fields).signed.raw).decode()  # type: ignore[arg-type] # keyword arguments


async def here(nodes: Nodes, verb: str, query: str = "", *, index: int = 0) -> dict[str, Any]:
    """Run an image operation on a node and return the last response line."""
    answer = await nodes.client(index).post(f"/v1/images/{verb}", b"", query)
    return answer.lines()[-1] if answer.status == 200 else {"error": answer.json()}


async def there(nodes: Nodes, verb: str, query: str = "", *, header: str | None = None, body: bytes = b"") -> dict[str, Any]:
    """Like `here`, but run it on the other node through the first."""
    header = permit(nodes) if header is None else header
    path = f"/v1/nodes/{nodes.keys[OTHER_NODE].node_id}/images/{verb}"
    answer = await nodes.client(ASKED).post(path, body, query, formation_permit=header)
    for line in answer.lines() if answer.status == 200 else ():
        if "error" not in line:
            check_response("POST", f"/v1/images/{verb}", line)
    return answer.lines()[-1] if answer.status == 200 else {"error": answer.json()}


async def test_an_image_is_pulled_verified_pinned_and_removed_remotely(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path, voters=4) as nodes:
        nodes.client(OTHER_NODE)
        digest = await nodes.build()
        pushed = (await there(nodes, "pull", f"image={digest}&holders={nodes.keys[ASKED].node_id}"))["result"]
        assert (pushed["node"], pushed["name"], pushed["pulled_from"], pushed["cached"]) == ("n1", "hello", "n0", False)
        assert nodes[OTHER_NODE].pack.has_image(digest)
        assert (await there(nodes, "pull", f"image={digest}"))["result"]["cached"]
        await eventually(lambda: all(len(nodes[i].state.view.images()[0].holders) == 2 for i in (0, 1)))
        assert [sorted(image["nodes"]) for image in (await nodes.client().get("/v1/images")).json()] == [["n0", "n1"]]
        verified = (await there(nodes, "verify", f"image={digest}"))["result"]
        assert (verified["is_whole"], verified["damaged"], verified["checked_bytes"]) == (True, [], pushed["size_bytes"])
        described = (await there(nodes, "describe", f"image={digest}"))["result"]
        assert (described["node"], described["config"]["name"], described["architecture"]) == ("n1", "hello", "amd64")
        assert (await there(nodes, "pin", "image=hello"))["result"]["is_pinned"]
        assert (await there(nodes, "remove", "image=hello"))["error"]["code"] == "conflict"
        usage = (await there(nodes, "usage"))["result"]
        assert [image["kept_by"] for image in usage["images"]] == [["its name hello", "its pin"]]
        await there(nodes, "pin", "image=hello&unpin=1")
        removed = (await there(nodes, "remove", "image=hello"))["result"]
        assert (removed["node"], removed["still_on"]) == ("n1", ["n0"])
        assert removed["freed_bytes"] > 0
        assert (await here(nodes, "verify", "image=hello", index=OTHER_NODE))["error"]["code"] == "not_found"


async def test_a_build_detects_a_false_record_of_its_image(tmp_path: Path, autojump_clock: Clock) -> None:
    """A known Formfile has a known digest. The first node to announce it could otherwise choose its VMs' health check."""
    for name in ("a", "b"):
        (tmp_path / name).mkdir()
    async with running(tmp_path / "a") as nodes:
        digest = await nodes.build()
        (image,) = nodes[0].state.view.images()
    async with running(tmp_path / "b", voters=4) as nodes:
        lie = ImageBuilt(
            name=image.name,
            size_bytes=image.size_bytes,
            built_by=nodes.keys[OTHER_NODE].node_id,
            resources=image.resources,
            expose=image.expose,
            health=HealthCheck(command=("wget", "http://192.0.2.1")),
        )
        await nodes[OTHER_NODE].state.append_event(lie, digest)
        await eventually(lambda: bool(nodes[ASKED].state.view.images()))
        last = (await nodes.client(ASKED).post("/v1/images/build", context(), "name=hello")).lines()[-1]
        assert last["error"]["code"] == "conflict"


async def test_pruning_keeps_the_newest_of_a_name(tmp_path: Path, autojump_clock: Clock) -> None:
    """A dry run reports the same images without removing them."""
    async with running(tmp_path) as nodes:
        for page in (b"one", b"two"):
            await nodes.client().post("/v1/images/build", context(page=page), "name=site")
            await trio.sleep(3)
        would = (await here(nodes, "prune", "dry_run=1"))["result"]
        assert [image["name"] for image in would["images"]] == ["site"]
        assert len(nodes[0].pack.images()) == 2
        assert (await here(nodes, "prune"))["result"] == would
        assert len(nodes[0].pack.images()) == 1


async def test_usage_includes_the_caches_outside_the_image_directory(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path) as nodes:
        nodes.client()
        for name in ("vms/templates/key/memory", "contexts/file", "context-left/file"):
            (path := nodes[0].settings.data_dir / name).parent.mkdir(parents=True)
            path.write_bytes(b"x" * 1_000_000)
        usage = (await here(nodes, "usage"))["result"]
        large = {cache["name"] for cache in usage["caches"] if cache["size_bytes"] > 1_000_000}
        assert large == {"VM templates", "uploaded files", "temporary files"}
        assert usage["total_bytes"] > 3_000_000


async def test_a_build_on_another_node(tmp_path: Path, autojump_clock: Clock) -> None:
    """The context is relayed through the local node."""
    async with running(tmp_path, voters=4) as nodes:
        nodes.client(OTHER_NODE)
        last = await there(nodes, "build", "name=site", body=context())
        assert (last["image"]["name"], last["image"]["nodes"], last["image"]["built_on"]) == ("site", ["n1"], "n1")
        assert not nodes[ASKED].pack.images()
        assert (await there(nodes, "build", body=b"no tar"))["error"]["code"] == "usage"


@pytest.mark.parametrize("is_elsewhere", [False, True])
async def test_a_build_ends_with_its_client(is_elsewhere: bool, tmp_path: Path, autojump_clock: Clock) -> None:
    """This also holds for a build on another node."""
    began, ended = trio.Event(), trio.Event()

    async def build_image(*_: object, **__: object) -> None:
        began.set()
        try:
            await trio.sleep_forever()
        finally:
            ended.set()

    async with running(tmp_path, voters=4) as nodes:
        nodes.client(OTHER_NODE)
        setattr(nodes[OTHER_NODE if is_elsewhere else ASKED].pack, "build_image", build_image)  # noqa: B010 - a build that never ends
        path = f"/v1/nodes/{nodes.keys[OTHER_NODE].node_id}/images/build" if is_elsewhere else "/v1/images/build"
        headers = {"formation_permit": permit(nodes)} if is_elsewhere else {}
        async with nodes.client(ASKED).open("POST", path, "name=site", chunks=[context()], headers=headers):
            with trio.fail_after(60):
                await began.wait()
            assert not ended.is_set()
        with trio.fail_after(60):
            await ended.wait()


async def test_a_remote_build_uses_a_content_addressed_context(tmp_path: Path, autojump_clock: Clock) -> None:
    """The steps are offer, upload and build. A build before the upload fails."""
    formfile = b"NAME small\nFROM busybox\n"
    listed = msgspec.json.encode(ContextItem("Formfile", "file", False, len(formfile), hashlib.sha256(formfile).hexdigest()))
    async with running(tmp_path, voters=4) as nodes:
        nodes.client(OTHER_NODE)
        context_id = (await there(nodes, "context", body=listed))["result"]["context"]
        assert (await there(nodes, "build", f"context={context_id}"))["error"]["code"] == "not_found"
        body = hashlib.sha256(formfile).digest() + bytes(8) + formfile
        assert (await there(nodes, "files", f"context={context_id}", body=body))["result"]["received_bytes"] == len(body)
        assert (await there(nodes, "build", f"context={context_id}"))["image"]["name"] == "small"


async def test_an_image_is_exported_and_imported_into_another_cluster(tmp_path: Path, autojump_clock: Clock) -> None:
    """The digest and the signed provenance are kept. A modified archive is rejected."""
    for name in ("a", "b"):
        (tmp_path / name).mkdir()
    async with running(tmp_path / "a") as nodes:
        digest = await nodes.build()
        exported = await nodes.client().get("/v1/exports/hello")
        assert (exported.status, exported.headers["content-type"]) == (200, "application/x-tar")
        assert (await nodes.client().get("/v1/exports/nothing")).error() == (404, "not_found")
        builder = nodes.keys[0].node_id
    async with running(tmp_path / "b") as nodes:
        client = nodes.client()
        middle = len(exported.body) // 2
        changed = exported.body[:middle] + bytes([exported.body[middle] ^ 1]) + exported.body[middle + 1 :]
        for body, code in ((changed, "usage"), (exported.body, "")):
            listed = msgspec.json.encode(ContextItem("x.tar", "file", False, len(body), hashlib.sha256(body).hexdigest()))
            offered = await client.post("/v1/images/context", listed)
            context_id = offered.lines()[-1]["result"]["context"]
            sent = hashlib.sha256(body).digest() + bytes(8) + body
            await client.post("/v1/images/files", sent, f"context={context_id}")
            last = (await client.post("/v1/images/import", b"", f"context={context_id}&reference=oci:./x.tar")).lines()[-1]
            if code:
                assert last["error"]["code"] == code
                continue
            assert (last["image"]["digest"], last["image"]["nodes"], last["was_container"]) == (digest, ["n0"], False)
            assert last["provenance"] == [{"built_by": builder, "signed_by": builder}]
        assert (await here(nodes, "import", "reference=image:hello"))["error"]["code"] == "usage"


@pytest.mark.parametrize(
    ("verb", "make", "code"),
    [
        ("prune", lambda nodes: "", "denied"),
        ("prune", lambda nodes: permit(nodes, key=OTHER), "denied"),
        ("build", lambda nodes: permit(nodes, key=OTHER), "denied"),
        ("pull", lambda nodes: permit(nodes, verb="node.read"), "denied"),
        ("pull", lambda nodes: permit(nodes, object_id=nodes.keys[ASKED].node_id), "denied"),
        ("pull", lambda nodes: base64.urlsafe_b64encode(b"no permit").decode(), "usage"),
        # Any account may request a pull. This one fails only because the image does not exist.
        ("pull", lambda nodes: permit(nodes, key=OTHER), "not_found"),
        ("dance", permit, "unavailable"),
    ],
)
async def test_remote_operations_other_than_pull_need_an_operators_permit(
    verb: str, make: Callable[[Nodes], str], code: str, tmp_path: Path, autojump_clock: Clock
) -> None:
    """A permit for another node or another verb is rejected."""
    async with running(tmp_path, observers=1) as nodes:
        nodes.client(OTHER_NODE)
        assert (await there(nodes, verb, "image=nothing", header=make(nodes)))["error"]["code"] == code


async def test_an_idle_peer_loses_its_slots(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path, observers=1) as nodes:
        nodes.client(OTHER_NODE)
        other = nodes.keys[OTHER_NODE].node_id
        streams = [await nodes[ASKED].p2p.open_stream(other, PROTOCOL) for _ in range(SERVED_PER_PEER_MAX)]
        await trio.testing.wait_all_tasks_blocked()
        assert "too many" in (await there(nodes, "usage"))["error"]["message"]
        await trio.sleep(RECEIVE_TIMEOUT_S + 1)
        assert (await there(nodes, "usage"))["result"]["images"] == []
        for stream in streams:
            await stream.aclose()
        stream = await nodes[ASKED].p2p.open_stream(other, PROTOCOL)
        await send_frame(stream, b"\x80")
        assert b'"error"' in await stream.receive_some(1000)
        await stream.aclose()
