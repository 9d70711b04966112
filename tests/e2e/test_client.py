"""Remote access to a real node and guest: the Python client, a WireGuard laptop, and rejected requests."""

from __future__ import annotations

import json
import re
import secrets
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from urllib.request import urlopen

import dns.message
import dns.query
import pytest
import trio

import formation.client
import formation.client.trio
from formation.cli.demo.local_network import LocalCluster, LocalNode
from formation.client.transport import http_client, parse_address
from formation.core.crypto.http_signature import LIFETIME_S, sign_request
from formation.core.crypto.keys import KeyPair, read_key_file, write_key_file
from formation.core.errors import DeniedError, NotFoundError
from formation.core.manifest import Draft
from formation.node.http.auth import BODY_SIZE_MAX_BYTES
from tests.e2e.conftest import ROOT, Commands, wait_for

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]


@dataclass(frozen=True)
class Remote:
    """A node that is reached over TLS."""

    address: str
    key_file: Path
    """The operator's key file."""
    key: KeyPair
    formation: Commands


def logged_address(node: LocalNode) -> str:
    addresses: list[str] = []

    def is_logged() -> bool:
        addresses.extend(re.findall(r"https://127\.0\.0\.1:\d+#\w+", (node.folder / "node.log").read_text()))
        return bool(addresses)

    wait_for(is_logged, what="the log names the API's address")
    return addresses[0]


@pytest.fixture
def remote(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Remote]:
    """A one-node cluster that serves its API on TCP. The test process knows only its address."""
    monkeypatch.setenv("FORMATION_CONFIG", str(tmp_path / "config.toml"))
    (tmp_path / "config.toml").write_text("")
    network = LocalCluster.found(Draft("one", (("n1", ("/ip4/127.0.0.1/tcp/0",)),)))
    try:
        (node,) = network.nodes
        key_file = network.folder / "account.key"
        key = read_key_file(key_file)
        with (node.folder / "config.toml").open("a") as config:
            config.write(f'api_tcp = "127.0.0.1:0"\noperators = ["{key.account_id}"]\n')
        network.start(node)
        network.wait_until_meshed()
        yield Remote(logged_address(node), key_file, key, Commands(network))
    finally:
        network.close()


@pytest.mark.vm
@pytest.mark.deep("vms")
def test_the_python_client_runs_a_vm_remotely(remote: Remote) -> None:
    """Create, wait, fetch a page, run commands, read logs, stop, start and delete. The trio client sees the same VM."""
    remote.formation("image", "build", str(ROOT / "examples" / "hello"))
    with formation.client.connect(remote.address, account_key=remote.key_file) as cloud:
        vm = cloud.vms.create("hello", name="web", env={"WORD": "hi"}).wait_ready()
        (port,) = vm.ports
        with urlopen(f"http://{vm.address}:{port.host_port}/", timeout=10) as page:
            assert b"<" in page.read()
        done = vm.run("sh", "-c", "cat; echo oops >&2; exit 3", data=b"in" * 100_000)
        assert (done.status, done.output, done.errors) == (3, b"in" * 100_000, b"oops\n")
        assert b"".join(vm.logs())
        assert trio.run(_on_trio, remote) == ["web"]
        assert vm.stop().wait("stopped").start().wait_ready().id == vm.id
        vm.delete()
        with pytest.raises(NotFoundError):
            vm.look()
        verbs = [event.verb for event in cloud.events(since="1h", follow=False, object=vm.id)]
        assert {"vm.requested", "vm.ready", "vm.deleted"} <= set(verbs)


async def _on_trio(remote: Remote) -> list[str]:
    async with formation.client.trio.connect(remote.address, account_key=remote.key_file) as cloud:
        (vm,) = await cloud.vms.list()
        return (await vm.run("hostname")).output.decode().split()


@pytest.mark.vm
@pytest.mark.deep("network")
def test_a_laptop_reaches_a_vm(remote: Remote, tmp_path: Path) -> None:
    """With its invitation's file and wg-quick, the laptop reaches the VM by address and name until it is revoked."""
    formation_ = remote.formation
    formation_("image", "build", str(ROOT / "examples" / "hello"))
    formation_("create", "hello", "web", "--no-publish")
    (web,) = formation_.json("vm", "list")
    invitation = formation_("net", "invite", "laptop", "-q", "--host", remote.address).stdout.strip()
    # This machine also plays the laptop, so leave its resolver unchanged.
    file = tmp_path / f"lap{secrets.token_hex(4)}.conf"
    formation_("net", "join", invitation, "--no-dns", "-o", str(file))
    subprocess.run(("wg-quick", "up", str(file)), check=True)
    try:
        with urlopen(f"http://[{web['mesh_address']}]/", timeout=30) as page:
            assert b"<" in page.read()
        server = re.findall(r"AllowedIPs = .*, (\S+)/128", file.read_text())[0]
        formation_("account", "handle", "alice")
        question = dns.message.make_query("web.alice.mesh.formation.internal", "AAAA")
        wait_for(lambda: web["mesh_address"] in dns.query.udp(question, server, timeout=30).to_text(), what="the VM has a name")
        assert "seen" in formation_("net", "show", "default").stdout
        formation_("net", "revoke", "laptop")

        def is_out() -> bool:
            try:
                return not urlopen(f"http://[{web['mesh_address']}]/", timeout=3)
            except OSError:
                return True

        wait_for(is_out, what="the laptop is shut out")
    finally:
        subprocess.run(("wg-quick", "down", str(file)), check=True)


def test_invalid_requests_are_rejected_with_a_reason(remote: Remote, tmp_path: Path) -> None:
    """Replayed, expired, altered, oversized and unsigned requests, and unknown accounts."""
    body = json.dumps({"manifest_base64": ""}).encode()
    good = signed(remote, body)
    assert send(remote, good, body)[0] == 400
    refused = {
        "again": send(remote, good, body),
        "unsigned": send(remote, {}, body),
        "another body": send(remote, signed(remote, body), body.replace(b":", b";")),
        "another digest": send(remote, signed(remote, body) | {"Content-Digest": "sha-256=:AAAA:"}, body),
        "late": send(remote, signed(remote, body, age_s=LIFETIME_S + 1), body),
        "too large": send(remote, signed(remote, TOO_LARGE), TOO_LARGE),
    }
    assert {name: status for name, (status, _) in refused.items()} == dict.fromkeys(refused, 401) | {"too large": 400}
    expected = {
        "again": "is a replay",
        "unsigned": "not signed",
        "another body": "does not match the signed digest",
        "another digest": "invalid signature",
        "late": "has expired",
        "too large": "larger than 2MiB",
    }
    assert not {name: refused[name] for name, why in expected.items() if why not in refused[name][1]}
    write_key_file(tmp_path / "outsider.key", KeyPair.generate())
    with pytest.raises(DeniedError, match="may not use this node's API"):
        formation.client.connect(remote.address, account_key=tmp_path / "outsider.key").status()


def test_every_operation_rejects_unsigned_requests(remote: Remote) -> None:
    """Even from a loopback address."""
    statuses = set()
    for path, methods in json.loads((ROOT / "schemas" / "openapi.json").read_text())["paths"].items():
        for method in methods:
            client = http_client(parse_address(remote.address))
            statuses.add(client.request(method, re.sub(r"{\w+}", "web", path), timeout=30.0).status_code)
    assert statuses == {401}


PATH = "/v1/cells/links"
TOO_LARGE = b"x" * (BODY_SIZE_MAX_BYTES + 1)


def signed(remote: Remote, body: bytes, *, age_s: int = 0) -> dict[str, str]:
    """Return signature headers as the client creates them."""
    return sign_request(
        remote.key.sign,
        method="POST",
        target=PATH,
        body=body,
        node_id=parse_address(remote.address).node_id,
        account_id=remote.key.account_id,
        now_s=int(time.time()) - age_s,
        nonce=secrets.token_urlsafe(16),
    )


def send(remote: Remote, headers: dict[str, str], body: bytes) -> tuple[int, str]:
    """Return the response's status and `detail`."""
    response = http_client(parse_address(remote.address)).post(PATH, content=body, headers=headers, timeout=30.0)
    return response.status_code, response.json()["detail"]
