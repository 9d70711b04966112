"""The Cloud Hypervisor API client, against a socket that the test serves."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from formation.core.errors import HostError
from formation.vmm.hypervisor.cloud_hypervisor.api import RESPONSE_SIZE_MAX_BYTES, GoneError, VmmApi

NO_CONTENT = b"HTTP/1.1 204 \r\n\r\n"


@pytest.fixture
def path(tmp_path: Path) -> Iterator[str]:
    fd = os.open(tmp_path, os.O_RDONLY | os.O_DIRECTORY)
    yield f"/proc/self/fd/{fd}/api.sock"
    os.close(fd)


async def exchange(path: str, call, response: bytes, *, pid: int = 0, received: list | None = None):
    """Make one call; the socket appears only after the client has begun to connect."""

    async def serve() -> None:
        await trio.sleep(0.03)
        with trio.socket.socket(socket.AF_UNIX) as listener:
            await listener.bind(path)
            listener.listen(1)
            connection, _ = await listener.accept()
        async with trio.SocketStream(connection) as stream:
            data, control, _, _ = await connection.recvmsg(4096, socket.CMSG_SPACE(4))
            if received is not None:
                received.append((data, [int.from_bytes(item[2], sys.byteorder) for item in control]))
            if data and response:
                await stream.send_all(response)
                async for _ in stream:  # The client must close the connection.
                    pass

    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve)
            try:
                return await call(VmmApi(path, pid=pid or os.getpid(), has_ended=lambda: False))
            except HostError as exc:
                return exc


async def test_a_put_without_a_value_has_no_body(path: str) -> None:
    received = []
    assert await exchange(path, lambda api: api.put("vm.pause"), NO_CONTENT, received=received) is None
    assert received == [(b"PUT /api/v1/vm.pause HTTP/1.1\r\nHost: localhost\r\n\r\n", [])]


async def test_file_descriptors_are_sent_with_the_request(path: str, tmp_path: Path) -> None:
    received = []
    with (tmp_path / "tap").open("w") as file:
        await exchange(path, lambda api: api.put("vm.add-net", {}, fds=[file.fileno()]), NO_CONTENT, received=received)
        ((data, (fd,)),) = received
        assert data.startswith(b"PUT /api/v1/vm.add-net ")
        assert os.path.sameopenfile(fd, file.fileno())
        os.close(fd)


async def test_nothing_is_sent_to_the_socket_of_another_process(path: str) -> None:
    received = []
    error = await exchange(path, lambda api: api.get("vm.info"), NO_CONTENT, pid=os.getpid() + 1, received=received)
    assert "does not belong to the hypervisor" in error.message
    assert received == [(b"", [])]


async def test_the_response_size_is_limited(path: str) -> None:
    size = RESPONSE_SIZE_MAX_BYTES + 1
    response = b"HTTP/1.1 200 \r\nContent-Length: %d\r\n\r\n" % size + bytes(size)
    assert "too large" in (await exchange(path, lambda api: api.get("vm.info"), response)).message


async def test_a_hypervisor_that_exits_is_reported(path: str) -> None:
    with pytest.raises(GoneError):
        await VmmApi(path, pid=1, has_ended=lambda: True).get("vm.info")
    assert isinstance(await exchange(path, lambda api: api.get("vm.info"), b""), GoneError)


@pytest.mark.slow
def test_httpx_is_not_imported_until_cloud_hypervisor_is_chosen() -> None:
    code = "import sys, formation.vmm.hypervisor.detect; sys.exit('httpx' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


async def test_a_permanent_connect_error_is_not_retried(path: str) -> None:
    Path(path).symlink_to(Path(path).name)
    with trio.fail_after(10), pytest.raises(HostError, match="cannot connect"):
        await VmmApi(path, pid=os.getpid(), has_ended=lambda: False).put("vm.create", deadline_s=3600)
