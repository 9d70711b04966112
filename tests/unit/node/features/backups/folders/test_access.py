"""What other nodes, workers and local users may do with a folder's backup."""

import hashlib
import json
from contextlib import closing, suppress
from http.client import HTTPConnection
from urllib.parse import urlsplit

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from formation.backup.folders.choice import INCLUDED, KEY_PREFIX
from formation.backup.folders.files import StoredFiles
from formation.backup.folders.messages import FOLDER_VERB, FolderTask
from formation.backup.folders.rest import RestServer
from formation.backup.folders.snapshot import parse_entry
from formation.backup.target.entries import target_key
from formation.backup.target.location import Access
from formation.core.crypto.keys import KeyPair
from formation.core.errors import DecodeError, DeniedError
from formation.core.event import ValuePut
from formation.node.features.backups.folders import wire
from formation.node.features.backups.folders.peers import run_task
from formation.node.features.backups.folders.serving import FileService
from formation.node.features.backups.targets.connection import Connection
from tests.unit.node.features.backups.folders.home import Home
from tests.unit.node.nodes import USER, Nodes, eventually, running


async def test_another_node_needs_the_owners_consent_and_an_offer(tmp_path, autojump_clock, monkeypatch):
    monkeypatch.setattr(Nodes, "has_host_folders", True)
    async with running(tmp_path, voters=2, hosts=frozenset({0, 1})) as nodes:
        caller, host = nodes[0].local, nodes[1].local
        await eventually(lambda: caller.is_live_member(host.node_id))

        async def refusal(task, permit=b""):
            with pytest.raises(DeniedError) as raised:
                await run_task(caller, None, task, None, permit=permit, operator=0)
            return raised.value.message

        async def put(key, value):
            await nodes.client().post("/v1/intents", nodes.sign(ValuePut(value=value), f"{USER.account_id}/{key}").signed.raw)

        task = FolderTask(action="save", node_id=host.node_id, account=USER.account_id, share="folder-1", path="/srv/photos")
        assert "does not know this target" in await refusal(task)
        await put(target_key(caller.node_id, "usb"), b"")
        assert "left it out" in await refusal(task)
        await put(KEY_PREFIX + task.share, INCLUDED)
        assert "does not offer" in await refusal(task)

        task = replace(task, action="place")
        own, other = (nodes.sign(None, task.digest, verb=FOLDER_VERB, key=key).signed.raw for key in (USER, KeyPair(b"o" * 32)))
        assert "needs the signature" in await refusal(task)
        assert "another account" in await refusal(task, other)
        assert "does not allow" in await refusal(replace(task, overwrites=True), own)
        assert "does not offer" in await refusal(task, own)


async def test_a_worker_only_adds_files_to_its_own_repository(tmp_path):
    home, name = Home(tmp_path), hashlib.sha256(b"pack").hexdigest()
    with closing(Connection(Access(location=str(home.usb)))) as connection:
        service = FileService(connection=connection, files=StoredFiles(home.storage, "one"), may_write=True, report=print)
        await service.respond(wire.WriteFile(f"data/{name}", b"pack"))
        await service.respond(wire.WriteFile(f"data/{name}", b"other"))
        assert await service.respond(wire.ReadFile(f"data/{name}", 0, 100)) == b"pack"
        assert await service.respond(wire.ReadFile(f"../one/data/{name[:2]}/{name}", 0, 100)) == b""
        for path in ("config", f"keys/{name}", f"../two/{name}", f"index/{'0' * 64}"):
            with pytest.raises((DeniedError, DecodeError)):
                await service.respond(wire.WriteFile(path, b"pack"))
        service.may_write = False
        with pytest.raises(DeniedError):
            await service.respond(wire.WriteFile(f"index/{name}", b"pack"))


def test_the_loopback_server_needs_its_password(tmp_path):
    with closing(RestServer(StoredFiles(Home(tmp_path).storage, "one"))) as server:
        server.start(on_failure=print)
        with closing(HTTPConnection("127.0.0.1", urlsplit(server.url.removeprefix("rest:")).port)) as client:
            client.request("GET", "/data/")
            assert client.getresponse().status == 401


@given(st.text("/.a\0", max_size=8), st.datetimes().map(lambda time: f"{time.isoformat()}Z") | st.text(), st.integers())
def test_no_listed_path_leaves_the_folder(path, mtime, mode):
    with suppress(DecodeError):
        entry = parse_entry(json.dumps({"path": f"/share{path}", "mtime": mtime, "mode": mode}).encode())
        assert not entry.path or {"", ".", ".."}.isdisjoint(entry.path.split("/"))


@given(st.integers(0, 50), st.binary(max_size=4))
def test_a_damaged_message_is_a_message_or_a_decode_error(offset, noise):
    data = wire.encode_message(wire.ReadFile("data/0", 1, 2))
    with suppress(DecodeError):
        assert isinstance(wire.decode_message(data[:offset] + noise + data[offset + len(noise) :]), wire.Message)
