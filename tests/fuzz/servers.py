"""Fuzz complete clients with responses from a registry, an ACME server or another node's hypervisor.

HTTP responses are given as CBOR, so that mutations change values. Only the libraries' transports are replaced.
"""

from __future__ import annotations

import io
import ssl
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import h11
import httpx
import msgspec
import requests
import trio
import trio.testing
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from structlog.testing import capture_logs

from formation.core.codec import decode, encode_plain
from formation.core.crypto.registry_login import Credentials
from formation.core.errors import ConflictError, DecodeError, FormationError, HostError
from formation.core.ids import VmId
from formation.core.units import MIB
from formation.net.ingress.acme_client import Acme, is_fresh
from formation.net.ingress.certificates import read_certificate
from formation.pack.oci.registry import Registry
from formation.vmm.hypervisor.cloud_hypervisor.config import restored_config, vm_config
from formation.vmm.hypervisor.cloud_hypervisor.snapshot import MACHINE_FILE, check_machine, read_machine
from formation.vmm.hypervisor.interface import BootRequest
from tests.fuzz.documents import Take, json_of, refusing


class Answer(NamedTuple):
    """An HTTP response."""

    status: int
    headers: dict[str, str]
    body: Any
    """A string is sent unchanged, anything else as JSON."""

    def content(self) -> bytes:
        try:
            return self.body.encode() if isinstance(self.body, str) else msgspec.json.encode(self.body)
        except (TypeError, ValueError) as exc:
            raise DecodeError("no JSON") from exc

    def fields(self) -> list[tuple[bytes, bytes]]:
        """Return the headers, or raise DecodeError if an HTTP parser would reject them."""
        fields = [(name.encode(), value.encode()) for name, value in self.headers.items()]
        try:
            h11.Response(status_code=self.status, headers=fields)
        except h11.ProtocolError as exc:
            raise DecodeError("no HTTP") from exc
        return fields


# ---- a registry

CHALLENGE = Answer(401, {"www-authenticate": 'Bearer realm="https://tokens.example/t?a=b",service="s"'}, "")
DOCUMENT = Answer(200, {}, {})


def ask_registry(answers: Sequence[Answer]) -> None:
    """Fetch a manifest, and check that all requests use HTTPS and that only a host that asked for a token gets one."""
    left = iter(answers)
    challenged: set[str] = set()

    def reply(request: httpx.Request) -> httpx.Response:
        assert request.url.scheme == "https"
        assert request.url.host in challenged or not request.headers.get("authorization", "").startswith("Bearer")
        # A real socket would raise OverflowError.
        assert (request.url.port or 0) in range(1 << 16)
        answer = next(left, Answer(404, {}, ""))
        if answer.status == 401:
            challenged.add(request.url.host)
        return httpx.Response(answer.status, headers=answer.fields(), stream=httpx.ByteStream(answer.content()))

    async def ask() -> None:
        async with Registry("registry.example", "a/b", credentials=Credentials(basic="YTpi")) as registry:
            await registry.fetch_document("latest")

    with capture_logs(), patch("httpx.AsyncClient", partial(httpx.AsyncClient, transport=httpx.MockTransport(reply))):
        trio.run(ask, clock=trio.testing.MockClock(autojump_threshold=0))


# ---- an ACME server

HOST = "www.example.org"
_KEY = ec.derive_private_key(1, ec.SECP256R1())
_URL = "https://authority.example/"


def certificate_of(*names: str) -> bytes:
    """Return a deterministic DER certificate for these names."""
    subject, begin, end = x509.Name([]), datetime(2020, 1, 1, tzinfo=UTC), datetime(2120, 1, 1, tzinfo=UTC)
    builder = x509.CertificateBuilder(subject, subject, _KEY.public_key(), 1, begin, end)
    builder = builder.add_extension(x509.SubjectAlternativeName(map(x509.DNSName, names)), critical=False)
    builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=False)
    return builder.sign(ed25519.Ed25519PrivateKey.from_private_bytes(bytes(32)), None).public_bytes(Encoding.DER)


_HTTP_01 = {"type": "http-01", "url": _URL, "token": "A" * 22}
_ORDER = {"status": "valid", "authorizations": [_URL], "finalize": _URL, "certificate": _URL}
_HEADERS = {"replay-nonce": "AAAA", "location": _URL, "link": f'<{_URL}>;rel="up"'}
_DIALOGUE = {
    "directory": {"newNonce": _URL, "newAccount": _URL, "newOrder": _URL},
    "nonce": "",
    "account": {},
    "order": _ORDER,
    "right": {"status": "pending", "challenges": [_HTTP_01]},
    "challenge": _HTTP_01,
    "verdict": {"status": "valid", "challenges": [{**_HTTP_01, "error": {"detail": "d"}}]},
    "finalize": _ORDER,
    "issued": _ORDER,
    "chain": ssl.DER_cert_to_PEM_cert(certificate_of(HOST)),
}


def ask_authority(changed: Mapping[str, Answer]) -> None:
    """Order a certificate with some responses replaced. The client must keep a usable certificate or report a reason."""
    honest = {step: Answer(200, {}, body) for step, body in _DIALOGUE.items()}
    left = iter({**honest, **changed}.values())

    async def show(_: dict[str, str]) -> None:
        pass

    async def order(folder: Path) -> Acme:
        acme = Acme(_URL, folder=folder, key_path=folder / "key", show=show)
        await acme.reconcile({HOST: "owner"}, covered=())
        return acme

    with (
        tempfile.TemporaryDirectory() as name,
        capture_logs(),
        patch("requests.Session.request", lambda *_, **__: _respond(left)),
        patch("acme.client.time.sleep", lambda _: None),
        # Loading the host's certificate store takes tens of milliseconds.
        patch.dict("os.environ", REQUESTS_CA_BUNDLE="unused"),
        patch("os.fsync", lambda _: None),
        patch.object(ec, "generate_private_key", lambda _: _KEY),
    ):
        acme = trio.run(order, Path(name))
        kept = [read_certificate(path, path)[0] for path in Path(name).glob("*.pem")]
    assert kept == ([] if acme.errors() else [(HOST,)])
    for lack in acme.errors().values():
        assert lack.isprintable()
        raise DecodeError(lack)


def _respond(left: Iterator[Answer]) -> requests.Response:
    answer, response = next(left, Answer(404, {}, "")), requests.Response()
    response.status_code, response.raw = answer.status, io.BytesIO(answer.content())
    response.headers.update(_HEADERS | {name.decode(): value.decode("latin-1") for name, value in answer.fields()})
    return response


def _take_certificate(data: bytes) -> None:
    with tempfile.NamedTemporaryFile() as file:
        path, key = Path(file.name), _KEY.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        path.write_bytes(ssl.DER_cert_to_PEM_cert(data).encode() + key)
        is_fresh(path, datetime(2030, 1, 1, tzinfo=UTC), share=1.0)
        read_certificate(path, path)


# ---- a hypervisor

_REQUEST = BootRequest(
    vm_id=VmId("vm-aaaaaaaaaaaaaaaa"),
    generation=1,
    vcpus=2,
    memory_mib=256,
    disk_gib=1,
    kernel_path=Path("/kernel"),
    initrd_paths=(),
    config_cpio=b"",
    layer_paths=(Path("/layer"),),
    nic=None,
)
MACHINE = {key: vm_config(_REQUEST)[key] for key in ("cpus", "memory", "disks", "balloon", "vsock", "net")}


def _take_machine(data: bytes) -> None:
    """Check that the restored configuration stays within the VM's resources and uses only the VM's own files."""
    with tempfile.TemporaryDirectory() as name:
        Path(name, MACHINE_FILE).write_bytes(json_of(data))
        machine = read_machine(Path(name))
    check_machine(machine, _REQUEST)
    config = msgspec.json.decode(msgspec.json.encode(restored_config(machine, _REQUEST, disk_mib=1)))
    assert config["cpus"]["boot_vcpus"] <= _REQUEST.vcpus
    assert config["memory"]["size"] // MIB <= _REQUEST.memory_mib
    for disk in config["disks"]:
        assert (disk["path"], disk["readonly"]) == ("/layer", True) or "/" not in disk["path"]


SERVERS: Mapping[str, tuple[Take, tuple[bytes, ...]]] = {
    "registry": (
        refusing(lambda data: ask_registry(decode(data, list[Answer], what="answers")), FormationError),
        (
            encode_plain([CHALLENGE, Answer(200, {}, {"token": "abcd", "access_token": "b"}), DOCUMENT]),
            encode_plain([Answer(429, {"retry-after": "10"}, {"errors": [{"code": "A", "message": "b"}]}), DOCUMENT]),
            encode_plain([Answer(307, {"location": "https://xn--bcher-kva.example:44300/a"}, ""), DOCUMENT]),
        ),
    ),
    "acme": (
        lambda data: ask_authority(decode(data, dict[str, Answer], what="answers")),
        tuple(encode_plain({step: Answer(200, {}, _DIALOGUE[step])}) for step in ("order", "verdict", "chain")),
    ),
    "certificate": (refusing(_take_certificate, HostError), (certificate_of(HOST),)),
    "machine": (refusing(_take_machine, ConflictError), (encode_plain(MACHINE),)),
}
"""Name → (decoder, valid inputs)."""
