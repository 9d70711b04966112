"""Registry requests in a worker process. `test_mirrors.py` and `test_convert.py` pull whole images through it."""

from __future__ import annotations

import os
import sys
import threading
from pathlib import Path

import pytest
import trio
from structlog.testing import capture_logs

from formation.core.errors import HostError, NotFoundError
from formation.core.ids import digest_of
from formation.core.units import MIB
from formation.pack.oci import registry_worker
from formation.pack.oci.registry_worker import RegistryWorker
from formation.pack.reference import parse_base
from formation.pack.store.blobs import BlobStore
from formation.vmm import guard
from tests.unit.pack.oci.test_registry import misbehaving

pytestmark = pytest.mark.slow

BLOB = bytes(4 * MIB)
NODE = """
import sys, trio
from formation.cli.node.deferred_imports import deferred_imports
with deferred_imports({"httpx": ()}):
    from formation.pack.oci.registry_worker import RegistryWorker
from formation.pack.reference import parse_base

async def main():
    async with RegistryWorker(parse_base(sys.argv[1])) as registry:
        print(await registry.fetch_document("1"), "httpx._client" in sys.modules)

trio.run(main)
"""


def worker_for(host: str) -> RegistryWorker:
    return RegistryWorker(parse_base(f"oci:{host}/a/b:1"))


async def test_the_caller_does_not_load_httpx() -> None:
    with misbehaving(lambda request: request.respond(200, b"it")) as host:
        done = await trio.run_process((sys.executable, "-c", NODE, f"oci:{host}/a/b:1"), capture_stdout=True)
    assert done.stdout == b"b'it' False\n"


async def test_errors_keep_their_kind_and_retries_are_logged(monkeypatch: pytest.MonkeyPatch) -> None:
    statuses = [404, 503]
    with misbehaving(lambda request: request.respond(statuses.pop())) as host, capture_logs() as entries:
        async with worker_for(host) as registry:
            with pytest.raises(NotFoundError) as error:
                await registry.fetch_document("1")
            monkeypatch.setattr(registry_worker, "_VERSION", 0)
            with pytest.raises(HostError, match="was upgraded"):
                await registry.fetch_document("1")
    assert error.value.hint == "check its name and tag"
    assert [(entry["event"], entry["wait_s"]) for entry in entries] == [("registry.retry", 1.0)]


@pytest.mark.parametrize("end", ["cancel", "kill", "orphan"])
async def test_a_stalled_download_ends_and_resumes(tmp_path: Path, end: str) -> None:
    (store := BlobStore(tmp_path)).prepare()
    digest, ranges, has_ended = digest_of(BLOB), [], threading.Event()
    partial = store.partial_path_of(digest.removeprefix("sha256:"))

    def answer(request) -> None:
        ranges.append(request.headers.get("Range"))
        if has_ended.is_set():
            request.respond(200, BLOB)
            return
        request.send_response(200)
        request.send_header("Content-Length", str(len(BLOB)))
        request.end_headers()
        request.wfile.write(BLOB[: 2 * MIB])
        has_ended.wait(60)

    async def fetch() -> None:
        with pytest.raises(HostError, match="exited with status"):
            await registry.fetch_blob(digest, store, size_bytes=len(BLOB))

    with misbehaving(answer) as host, trio.fail_after(50):
        async with worker_for(host) as registry:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(fetch)
                while not partial.exists() or not partial.stat().st_size:  # noqa: ASYNC110 - another process writes it
                    await trio.sleep(0.02)
                process = registry._process.process
                assert os.getpriority(os.PRIO_PROCESS, process.pid) >= guard.NICE
                if end == "orphan":
                    await process.stdin.aclose()
                elif end == "kill":
                    process.kill()
                else:
                    nursery.cancel_scope.cancel()
            assert process.returncode == {"orphan": 0, "kill": -9, "cancel": None}[end]
            has_ended.set()
            kept_bytes = partial.stat().st_size
            await registry.fetch_blob(digest, store, size_bytes=len(BLOB))
    assert ranges == [None, f"bytes={kept_bytes}-"]
    assert store.path_of(digest).read_bytes() == BLOB
